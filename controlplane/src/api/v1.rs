//! Handlers of `/api/v1`, with one module per resource kind.

pub(crate) mod blob;
pub(crate) mod cluster;
pub(crate) mod event;
pub(crate) mod host;
pub(crate) mod image;
pub(crate) mod member;
pub(crate) mod metrics;
pub(crate) mod operation;
pub(crate) mod token;
pub(crate) mod user;
pub(crate) mod view;
pub(crate) mod vm;
pub(crate) mod volume;
