//! Handlers for `/users`: API users and their roles.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::Outcome;
use novacron_controlplane_core::command::{Command, NewUser};
use novacron_controlplane_core::resources::user::Role;
use novacron_protocol::UserId;
use novacron_protocol::api::user::{CreateUser, UserCreated, UserRole, UserView};
use novacron_protocol::api::{Page, ProblemCode};

use super::view;
use super::vm::unexpected_outcome;
use crate::api::auth::authenticate::Caller;
use crate::api::auth::bearer::BearerToken;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{SharedApi, find, random};

/// List the users.
#[utoipa::path(get, path = "/api/v1/users", tag = "users",
    responses((status = 200, description = "A page of users", body = Page<UserView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let page: PageRequest<UserId> = PageRequest::take(&mut params, "users".to_owned())?;
    let read = api.read_as(params).await?;
    let users = read.state.users().filter(|user| page.after.is_none_or(|after| user.id > after));
    let page = page.collect(users, |user| user.id, view::user);
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Create a user. The bearer token is returned only once.
#[utoipa::path(post, path = "/api/v1/users", tag = "users",
    request_body = CreateUser,
    responses((status = 201, description = "The user and its token", body = UserCreated)))]
pub(crate) async fn create(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<CreateUser>,
) -> ApiResult {
    params.finish()?;
    let id = UserId::from_uuid(random::uuid(api.clock.timestamp()));
    let token = BearerToken::generate(id);
    let command = Command::CreateUser(NewUser {
        id,
        name: request.name,
        role: match request.role {
            UserRole::Viewer => Role::Viewer,
            UserRole::Operator => Role::Operator,
            UserRole::Admin => Role::Admin,
        },
        secret: token.secret.digest(),
    });
    let change = api.change(&caller, command).await?;
    match change.outcome {
        Outcome::User(created) if created == id => {}
        Outcome::User(_) => return Err(secret_already_returned("user")),
        outcome => return Err(unexpected_outcome(&outcome)),
    }
    let user = change.state.user(id).ok_or_else(|| find::missing("user", id))?;
    let body = UserCreated { user: view::user(user), token: token.to_string() };
    Ok(ApiResponse::json(StatusCode::CREATED, &body).after(&change.state))
}

/// Builds the error for a retried create whose secret was returned earlier and is not stored.
pub(crate) fn secret_already_returned(kind: &str) -> ApiError {
    let detail = format!("the {kind} was created by an earlier request with this Idempotency-Key");
    ApiError::new(ProblemCode::Conflict, detail).hint(
        "the secret is returned only once; if the response was lost, delete the object and \
         create it again",
    )
}

/// Delete a user and revoke their token immediately.
#[utoipa::path(delete, path = "/api/v1/users/{user}", tag = "users",
    params(("user" = String, Path, description = "Id or name")),
    responses((status = 204, description = "The user was deleted")))]
pub(crate) async fn delete(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(user): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let change = api.change_one(&caller, &user, |user| Command::DeleteUser { user }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}
