//! Tests of the cloud driver against moto. `make test SUITE=integrations` runs them.

mod integrations {
    mod conformance;
    mod faults;
    mod fixture;
}
