//! Decides whose credentials a caller may see and change: their own, or with the `users`
//! permission those of users who have no more rights than the caller.

use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::user::{User, UserSpec};
use novacron_protocol::UserId;
use novacron_protocol::identity::access::{AccessKind, TokenScope, Verb};

use crate::api::find;
use crate::api::http::ApiError;
use crate::api::request::RequestContext;

/// Finds the user with id or name `text`, by default the caller, and checks that the caller may
/// apply `verb` to their credentials.
pub(super) fn find_owner<'a>(
    ctx: &RequestContext,
    state: &'a State,
    text: Option<&str>,
    verb: Verb,
) -> Result<&'a User, ApiError> {
    let found = match text {
        Some(text) => find::object::<UserSpec>(state, ctx.project(), text),
        None => state.store::<UserSpec>().require(ctx.caller.user).map_err(ApiError::from),
    };
    // Check the permission first, so that the error does not reveal whether the user exists.
    check_owner(ctx, state, found.as_ref().ok().copied(), verb)?;
    found
}

/// Whether the caller may revoke the credentials of `user`.
pub(super) fn may_revoke(ctx: &RequestContext, state: &State, user: UserId) -> bool {
    check_owner(ctx, state, state.user(user), Verb::Delete).is_ok()
}

fn check_owner(
    ctx: &RequestContext,
    state: &State,
    user: Option<&User>,
    verb: Verb,
) -> Result<(), ApiError> {
    require_unscoped(ctx)?;
    if user.is_some_and(|user| user.meta.id == ctx.caller.user) {
        return Ok(());
    }
    ctx.caller.require(state, verb, AccessKind::Users, None)?;
    match user {
        Some(user) if verb != Verb::Read => {
            ctx.caller.require_user_rights(state, user.meta.id, &user.spec)
        }
        _ => Ok(()),
    }
}

/// Refuses scoped API tokens, which could otherwise obtain a credential without their scope.
pub(super) fn require_unscoped(ctx: &RequestContext) -> Result<(), ApiError> {
    if ctx.caller.principal.scope == TokenScope::default() {
        return Ok(());
    }
    Err(ApiError::new(ProblemCode::Forbidden, "a scoped API token cannot manage credentials"))
}

/// The `user` and `all_users` parameters of a list of credentials.
#[derive(Debug)]
pub(super) struct OwnerQuery {
    user: Option<String>,
    all_users: bool,
}

impl OwnerQuery {
    pub(super) fn take(ctx: &mut RequestContext) -> Result<Self, ApiError> {
        let (user, all_users) = (ctx.params.text("user")?, ctx.params.flag("all_users")?);
        Ok(Self { user, all_users })
    }

    /// Checks the caller's permission. Returns the selected user, or `None` for all users.
    pub(super) fn resolve(
        &self,
        ctx: &RequestContext,
        state: &State,
    ) -> Result<Option<UserId>, ApiError> {
        if self.all_users && self.user.is_none() {
            return check_owner(ctx, state, None, Verb::Read).map(|()| None);
        }
        Ok(Some(find_owner(ctx, state, self.user.as_deref(), Verb::Read)?.meta.id))
    }
}
