//! Sends metrics samples to a control-plane member.

use std::time::{Duration, Instant};

use novacron_hde::telemetry::BatchEncoder;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::telemetry::SampleBatch;
use novacron_transport::{Session, sample_due};

/// Sends batches of metrics samples, each delta-encoded against earlier batches on the same
/// session.
#[derive(Debug, Default)]
pub(crate) struct SampleSender {
    /// The telemetry delta encoder and the id of the session for which it was created.
    encoder: Option<(u64, BatchEncoder)>,
}

impl SampleSender {
    /// Sends a batch of metrics samples. Drops the batch if the send queue is full, since newer
    /// samples follow after `interval`.
    pub(crate) fn send(&mut self, session: &Session, interval: Duration, batch: SampleBatch) {
        let message = self.message(session, batch);
        let due = Instant::now() + sample_due(interval, session.stats().rtt);
        if let Err(error) = session.try_send_by(TrafficClass::Telemetry, &message, Some(due)) {
            tracing::debug!(%error, "a telemetry batch was dropped");
            if let Some((_, encoder)) = &mut self.encoder {
                encoder.force_keyframe();
            }
        }
    }

    fn message(&mut self, session: &Session, batch: SampleBatch) -> FromAgent {
        let same = |(id, _): &(u64, BatchEncoder)| *id == session.stable_id();
        let current = self.encoder.take().filter(same);
        let fresh = || (session.stable_id(), BatchEncoder::default());
        let (_, encoder) = self.encoder.insert(current.unwrap_or_else(fresh));
        match encoder.encode(&batch) {
            Ok(message) => FromAgent::CompressedTelemetry(message),
            Err(error) => {
                tracing::error!(%error, "cannot encode telemetry batch");
                FromAgent::Telemetry(batch)
            }
        }
    }
}
