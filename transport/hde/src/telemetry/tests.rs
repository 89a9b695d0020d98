//! Round-trip, size and malformed-input tests of telemetry compression.

use proptest::prelude::*;

use super::*;

/// Returns a counter for each even id and a gauge for each odd id.
fn layout(ids: impl IntoIterator<Item = u128>) -> Layout {
    let counter = Metric::new("sent_total", &[("device", "net0")], MetricKind::Counter, 0).unwrap();
    let metrics = [counter, Metric::new("used", &[], MetricKind::Gauge, 3).unwrap()];
    let key = |id: u128| SeriesKey {
        metric: Arc::clone(&metrics[id as usize % 2]),
        vm: (id > 1).then(|| VmId::from_uuid(uuid::Uuid::from_u128(id))),
    };
    let mut keys: Vec<_> = ids.into_iter().map(key).collect();
    keys.sort();
    keys.into()
}

fn steady_row(layout: &Layout, step: u64) -> Batch {
    let value = |key: &SeriesKey| match key.metric.kind {
        MetricKind::Counter => step.cast_signed() * 123_457,
        MetricKind::Gauge => 987_654_321,
    };
    let (after, at) = (Timestamp(step * 10_000), Timestamp((step + 1) * 10_000));
    Batch::new(Arc::clone(layout), after, vec![at], layout.iter().map(value).collect()).unwrap()
}

prop_compose! {
    fn batch()(
        ids in prop::collection::btree_set(0..6_u128, 0..4),
        times in prop::collection::btree_set(0..1_u64 << 42, 2..5),
        mut values in prop::collection::vec(
            prop_oneof![Just(MISSING), Just(i64::MAX), -3..3_i64, any::<i64>()], 9),
    ) -> Batch {
        let mut times: Vec<_> = times.into_iter().map(Timestamp).collect();
        let after = times.remove(0);
        values.truncate(ids.len() * times.len());
        Batch::new(layout(ids), after, times, values).unwrap()
    }
}

proptest! {
    #[test]
    fn batches_round_trip_across_gaps_and_layouts(batches in prop::collection::vec(batch(), 1..8)) {
        let (mut encoder, mut decoder) = (BatchEncoder::default(), BatchDecoder::default());
        for batch in batches {
            prop_assert_eq!(decoder.decode(&encoder.encode(&batch).unwrap()), Ok(batch));
        }
    }
}

#[test]
fn steady_series_cost_under_a_bit_and_share_their_layout() {
    let (mut encoder, mut decoder) = (BatchEncoder::default(), BatchDecoder::default());
    let mut first = None;
    for step in 0..10 {
        let message = encoder.encode(&steady_row(&layout(0..200), step)).unwrap();
        assert!(step < 3 || message.len() < 200 / 8, "{} bytes in row {step}", message.len());
        let batch = decoder.decode(&message).unwrap();
        assert!(Arc::ptr_eq(first.get_or_insert(Arc::clone(batch.layout())), batch.layout()));
    }
}

#[test]
fn oversized_layouts_and_row_counts_are_rejected() {
    let message = BatchEncoder::default().encode(&steady_row(&layout(0..4), 0)).unwrap();
    let mut decoder = BatchDecoder { series_max: 3, ..BatchDecoder::default() };
    assert_eq!(decoder.decode(&message), Err(BatchError::TooManySeries(3)));
    let mut decoder = BatchDecoder { layout_bytes_max: 10, ..BatchDecoder::default() };
    assert_eq!(decoder.decode(&message), Err(malformed("invalid layout size")));
    assert_eq!(BatchDecoder::default().decode(&message[..9]), Err(malformed("truncated layout")));

    let (mut coder, rows) = (RangeEncoder::new(), BATCH_SAMPLES_MAX as u64 + 1);
    CoderState::default().code_header(&mut coder, rows, Timestamp(0)).unwrap();
    let message = [vec![SAME_LAYOUT], coder.finish()].concat();
    assert_eq!(BatchDecoder::default().decode(&message), Err(BatchError::TooManySamples));
}
