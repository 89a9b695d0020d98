//! Tests of the stream scheduler against golden scripts and reference models.

mod caps;
mod deadlines;
mod fluid;
mod golden;
mod link;
mod robust;
mod shares;
mod urgent;
