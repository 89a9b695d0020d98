//! Evaluates alert rules, and delivers their notifications.

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_controlplane_core::controllers::alert::{self, AlertEvaluator};
use novacron_controlplane_core::resources::alert::AlertRule;
use novacron_protocol::Timestamp;
use novacron_protocol::metrics::alert::ReceiverSpec;
use novacron_protocol::metrics::query::QueryResult;
use novacron_tsdb::query::QueryError;
use tokio::task::JoinSet;

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;
use crate::telemetry::alert::AlertSender;
use crate::telemetry::query::{QueryScope, QueryService};

/// The background task for alerts.
#[derive(Debug)]
pub struct AlertService {
    pub sender: AlertSender,
    pub queries: QueryService,
    /// Pause between two rounds of evaluation.
    pub interval: Duration,
}

impl LeaderTask for AlertService {
    const NAME: &str = "alerts";
    const RUNS_IN_RECOVERY_MODE: bool = true;

    fn cluster(&self) -> &ClusterHandle {
        &self.sender.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut evaluator = AlertEvaluator::default();
        let (mut deliveries, mut served) = (JoinSet::new(), BTreeSet::new());
        loop {
            // Each task ends when its receiver is deleted.
            while deliveries.try_join_next().is_some() {}
            let receivers: BTreeSet<_> = {
                let state = self.sender.cluster.state();
                state.store::<ReceiverSpec>().iter().map(|it| it.meta.id).collect()
            };
            for &receiver in receivers.difference(&served) {
                deliveries.spawn(self.sender.clone().serve(receiver));
            }
            served = receivers;
            tokio::time::sleep(self.interval).await;
            runs.record(Box::pin(self.round(&mut evaluator)).await);
        }
    }
}

impl AlertService {
    /// Evaluates all rules. An error names the last rule that could not be evaluated.
    async fn round(&self, evaluator: &mut AlertEvaluator) -> Result<(), String> {
        let mut result = Ok(());
        let AlertSender { cluster, clock, .. } = &self.sender;
        let rules = evaluator.start_round(&cluster.state());
        for rule in rules {
            let at = self.queries.now();
            let command = match self.query(&rule, at).await {
                Ok(results) => {
                    evaluator.evaluate(clock.now(), at, &cluster.state(), &rule, &results)
                }
                Err(error) => {
                    tracing::warn!(rule = %rule.meta.name, %error, "cannot evaluate an alert rule");
                    result = Err(format!("cannot evaluate rule {}: {error}", rule.meta.name));
                    evaluator.handle_error(&rule, error.to_string());
                    None
                }
            };
            if let Some(command) = command {
                self.sender.commit(command).await;
            }
        }
        let commands = alert::maintain(&cluster.state(), clock.timestamp());
        for command in commands {
            self.sender.commit(command).await;
        }
        result
    }

    async fn query(&self, rule: &AlertRule, at: Timestamp) -> Result<Vec<QueryResult>, QueryError> {
        let mut results = Vec::new();
        for (query, range) in alert::queries(&rule.spec.condition, at) {
            results.push(self.queries.run(&query, &range, &QueryScope::All).await?);
        }
        Ok(results)
    }
}
