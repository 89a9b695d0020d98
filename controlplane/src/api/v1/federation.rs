//! Handlers for work with peer clusters.

mod peer;
mod placement;
mod recovery;
mod reservation;
mod view;

use crate::api::routes::RouteGroup;

pub(super) fn groups() -> Vec<RouteGroup> {
    vec![
        peer::token_group(),
        peer::group(),
        view::group(),
        placement::group(),
        reservation::group(),
        recovery::group(),
    ]
}
