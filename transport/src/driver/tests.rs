//! Tests of the QUIC driver on simulated links, in virtual time.

mod faults;
mod harness;
mod transmit;
