//! `/users`: API users and their roles. Creating a user returns their bearer token once.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::user::{Role, User, UserSpec};
use novacron_protocol::UserId;
use novacron_protocol::api::user::{UserRole, UserSpec as UserInput, UserView};
use uuid::Uuid;

use super::view;
use crate::api::auth::authorize::KindPolicy;
use crate::api::auth::bearer::BearerToken;
use crate::api::context::Api;
use crate::api::crud;
use crate::api::crud::{ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::ApiError;
use crate::api::routes::RouteGroup;

pub(super) fn group() -> RouteGroup {
    crud::plain_kind::<UserSpec>()
}

impl ApiKind for UserSpec {
    const PLURAL: &'static str = "users";
    const POLICY: KindPolicy = KindPolicy::CREDENTIALS;
    type View = UserView;

    fn view(_: &Api, _: &State, user: &User) -> UserView {
        UserView { meta: view::meta(&user.meta), spec: user.spec.to_input() }
    }
}

impl Updatable for UserSpec {
    type Input = UserInput;

    fn to_input(&self) -> UserInput {
        let role = match self.role {
            Role::Viewer => UserRole::Viewer,
            Role::Operator => UserRole::Operator,
            Role::Admin => UserRole::Admin,
        };
        UserInput { role }
    }

    fn update(&mut self, input: UserInput) -> Result<(), ApiError> {
        self.role = stored_role(input.role);
        Ok(())
    }
}

impl Creatable for UserSpec {
    fn example() -> UserInput {
        UserInput { role: UserRole::Viewer }
    }

    fn create(id: Uuid, input: UserInput) -> Result<NewObject<Self>, ApiError> {
        let token = BearerToken::generate(UserId::from_uuid(id));
        let spec = Self { role: stored_role(input.role), secret: token.secret.digest() };
        Ok(NewObject { id: token.user, spec, token: Some(token.to_string()) })
    }
}

fn stored_role(role: UserRole) -> Role {
    match role {
        UserRole::Viewer => Role::Viewer,
        UserRole::Operator => Role::Operator,
        UserRole::Admin => Role::Admin,
    }
}
