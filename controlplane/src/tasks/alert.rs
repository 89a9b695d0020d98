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

use crate::telemetry::alert::AlertSender;
use crate::telemetry::query::{QueryScope, QueryService};

/// The background task for alerts. Every member runs it, but only the leader acts.
#[derive(Debug)]
pub struct AlertService {
    pub sender: AlertSender,
    pub queries: QueryService,
    /// Pause between two rounds of evaluation.
    pub interval: Duration,
}

impl AlertService {
    /// Runs until Raft stops.
    pub async fn run(self) {
        let mut status = self.sender.cluster.watch_status();
        loop {
            let Ok(term) = status.wait_for(|it| it.ready).await.map(|it| it.term) else { return };
            let deposed =
                async { status.wait_for(|it| !it.ready || it.term != term).await.is_ok() };
            let is_running = tokio::select! {
                is_running = deposed => is_running,
                () = Box::pin(self.lead()) => true,
            };
            if !is_running {
                return;
            }
        }
    }

    /// Does the work of one term. Dropping the future aborts the delivery tasks.
    async fn lead(&self) {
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
            Box::pin(self.round(&mut evaluator)).await;
        }
    }

    async fn round(&self, evaluator: &mut AlertEvaluator) {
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
    }

    async fn query(&self, rule: &AlertRule, at: Timestamp) -> Result<Vec<QueryResult>, QueryError> {
        let mut results = Vec::new();
        for (query, range) in alert::queries(&rule.spec.condition, at) {
            results.push(self.queries.run(&query, &range, &QueryScope::All).await?);
        }
        Ok(results)
    }
}
