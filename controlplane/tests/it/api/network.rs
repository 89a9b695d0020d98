//! Tests of managed networks and security groups.

mod managed;
