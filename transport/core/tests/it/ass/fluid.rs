//! Ideal fluid model of weighted fair sharing, used as the scheduler's reference.

/// Scheduling weight and bandwidth demand of one traffic class.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) weight: f64,
    /// Largest part of the link capacity that the traffic class can use, in the same unit as the
    /// capacity.
    pub(crate) max: f64,
}

/// Divides the link's `capacity` between traffic classes by weighted max-min fairness.
pub(crate) fn divide(capacity: f64, demands: &[Demand]) -> Vec<f64> {
    let mut given = vec![0.0; demands.len()];
    let mut open: Vec<usize> = (0..demands.len()).collect();
    let mut left = capacity;
    loop {
        let weights: f64 = open.iter().map(|index| demands[*index].weight).sum();
        let level = left / weights;
        let full = |index: &usize| demands[*index].max <= level * demands[*index].weight;
        let (done, rest): (Vec<usize>, Vec<usize>) = open.iter().partition(|index| full(index));
        for index in &done {
            given[*index] = demands[*index].max;
            left -= demands[*index].max;
        }
        if done.is_empty() || rest.is_empty() {
            for index in &rest {
                given[*index] = level * demands[*index].weight;
            }
            return given;
        }
        open = rest;
    }
}

#[test]
fn unused_share_is_redistributed_by_weight() {
    let demand = |weight, max| Demand { weight, max };
    let given = divide(100.0, &[demand(1.0, 1e9), demand(3.0, 1e9)]);
    assert_eq!(given, [25.0, 75.0]);
    let given = divide(100.0, &[demand(2.0, 1e9), demand(1.0, 1e9), demand(5.0, 10.0)]);
    assert_eq!(given, [60.0, 30.0, 10.0]);
    assert_eq!(divide(100.0, &[demand(1.0, 10.0), demand(1.0, 20.0)]), [10.0, 20.0]);
}
