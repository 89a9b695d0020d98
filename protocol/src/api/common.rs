//! Conventions shared by all API routes: pagination, errors and timestamps.

pub mod page;
pub mod page_token;
pub mod problem;
pub mod search;
pub mod time;
