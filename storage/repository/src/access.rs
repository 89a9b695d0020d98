//! Opens backup repositories and runs the steps of their maintenance, on members and hosts alike.

mod open;
mod server;
mod step;

pub use self::open::{OpenError, open, open_store};
pub use self::server::StepServer;
pub use self::step::run_step;
