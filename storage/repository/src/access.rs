//! Opens backup repositories and runs the steps of their maintenance, on members and hosts alike.

mod open;
mod relay;
mod server;
mod step;

pub use self::open::{
    OpenError, StoreClient, derive_host_keys, open, open_checked_store, open_store,
};
pub use self::relay::{MemberLink, serve};
pub use self::server::StepServer;
pub use self::step::run_step;
