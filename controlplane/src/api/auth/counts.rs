//! Counters of login attempts for `/metrics`.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;
use novacron_api::ProblemCode;

use crate::api::http::ApiError;

/// The way in which a client asks for an access token.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LoginMethod {
    Password,
    Oidc,
    Refresh,
    Code,
    Ldap,
}

/// Counts of login attempts, indexed by [`LoginMethod`].
#[derive(Debug, Default)]
pub(crate) struct LoginCounts([ResultCounts; 5]);

#[derive(Debug, Default)]
struct ResultCounts {
    success: AtomicU64,
    refused: AtomicU64,
    throttled: AtomicU64,
    error: AtomicU64,
}

impl LoginCounts {
    pub(crate) fn count_success(&self, method: LoginMethod) {
        self.0[method as usize].success.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a failed request to a public route, if it was a login attempt. `action` is the
    /// request's method and path.
    pub(crate) fn count_failure(&self, action: &str, status: StatusCode, failure: &ApiError) {
        let method = match action.split_once("/auth/") {
            // Asking for the TOTP code is a step of a normal login.
            _ if failure.problem.is(ProblemCode::TotpRequired) => return,
            Some((_, "login")) => LoginMethod::Password,
            Some((_, "ldap/login")) => LoginMethod::Ldap,
            Some((_, "codes/redeem")) => LoginMethod::Code,
            Some((_, "refresh")) => LoginMethod::Refresh,
            Some((_, path)) if path.starts_with("oidc/") => LoginMethod::Oidc,
            _ => return,
        };
        let counts = &self.0[method as usize];
        let counter = match status.as_u16() {
            401 | 403 => &counts.refused,
            429 => &counts.throttled,
            500.. => &counts.error,
            _ => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Yields each method and result with its count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        ["password", "oidc", "refresh", "code", "ldap"].into_iter().zip(&self.0).flat_map(
            |(method, counts)| {
                let ResultCounts { success, refused, throttled, error } = counts;
                [
                    ("success", success),
                    ("refused", refused),
                    ("throttled", throttled),
                    ("error", error),
                ]
                .map(|(result, count)| (method, result, count.load(Ordering::Relaxed)))
            },
        )
    }
}
