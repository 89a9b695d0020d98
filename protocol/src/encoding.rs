//! Binary encodings: values, stream frames and on-disk records.

pub mod codec;
pub mod frame;
pub mod record;
