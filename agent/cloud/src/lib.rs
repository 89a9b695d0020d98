//! Runs the agent against a cloud, so that an account and region appear as one host.
//!
//! | module | subject |
//! |---|---|
//! | [`config`] | `cloud-agent.toml` |
//! | [`driver`] | the hypervisor driver for any cloud, which keeps one instance per VM |
//! | [`ec2`] | the Amazon EC2 Query API |
//! | [`api`] | the interface between the driver and one cloud |
//! | `record`, `user_data` | the durable record of each launch; cloud-init settings as user-data |

pub mod api;
pub mod config;
pub mod driver;
pub mod ec2;
mod record;
mod user_data;
