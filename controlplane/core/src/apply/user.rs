//! Rules for creating, updating and deleting users.

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Rejection};
use crate::resources::user::{Role, User, UserSpec};
use crate::state::State;
use crate::store::Manifest;

impl Lifecycle for UserSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.create(new, format!("user {} created with role {}", new.name, new.spec.role))
    }

    fn update(tx: &mut Transaction<'_>, old: &User, new: &Manifest<Self>) -> ApplyResult {
        if new.spec.role != Role::Admin {
            check_not_last_admin(tx, old, "demoted")?;
        }
        Ok(tx.replace(
            old,
            new,
            format!("user {} updated; its role is {}", new.name, new.spec.role),
        ))
    }

    fn delete(tx: &mut Transaction<'_>, user: &User) -> ApplyResult {
        check_not_last_admin(tx, user, "deleted")?;
        Ok(tx.delete(user))
    }
}

fn check_not_last_admin(state: &State, user: &User, change: &str) -> Result<(), Rejection> {
    let is_admin = |user: &&User| user.spec.role == Role::Admin;
    if is_admin(&user) && state.users().filter(is_admin).count() == 1 {
        return Err(conflict!("the last admin cannot be {change}; create another admin first"));
    }
    Ok(())
}
