//! Reads the token of a context, and refreshes the access token of a login.

use std::sync::{Mutex, PoisonError};

use novacron_api::identity::login::{RefreshRequest, TokenPair};
use novacron_client::{ApiRequest, BearerToken, Client, ClientError, Credentials};
use uuid::Uuid;

use crate::context::Context;
use crate::context::edit::ContextEditor;
use crate::error::CliError;
use crate::prompt;

/// The token of a context file, which changes when a login is refreshed.
#[derive(Debug)]
pub(super) struct ContextCredentials(Mutex<Context>);

impl ContextCredentials {
    pub(super) fn new(context: Context) -> Self {
        Self(Mutex::new(context))
    }
}

impl Credentials for ContextCredentials {
    /// Returns the token to send, after refreshing it if it is about to expire or was `refused`.
    fn token(
        &self,
        client: &Client,
        refused: Option<&BearerToken>,
    ) -> Result<BearerToken, ClientError> {
        let mut context = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if context.needs_refresh(refused) {
            let mut file = ContextEditor::open(&context.path)?;
            // Another process may have refreshed the token already.
            context.reload_credentials()?;
            if context.needs_refresh(refused) {
                refresh(client, &mut file)?;
                context.reload_credentials()?;
            }
        }
        context.token.clone().ok_or_else(|| not_logged_in(&context).into())
    }

    fn password(&self) -> Option<String> {
        prompt::secret("Your password").ok()
    }
}

fn refresh(client: &Client, file: &mut ContextEditor) -> Result<(), ClientError> {
    // Save the idempotency key first. If the response is lost, the next command then retries
    // this request, instead of appearing to reuse the refresh token.
    let key = file.get("refresh_key").map_or_else(|| Uuid::new_v4().to_string(), str::to_owned);
    file.set("refresh_key", key.as_str());
    file.save()?;
    let body = RefreshRequest { refresh_token: file.get("refresh_token").map(str::to_owned) };
    let request = ApiRequest::post_json("/auth/refresh", &body).with_key(&key);
    file.set_login(&client.public::<TokenPair>(&request)?.view)?;
    Ok(file.save()?)
}

fn not_logged_in(context: &Context) -> CliError {
    CliError::new(format!("not logged in: {} has no token", context.path.display()))
        .hint("run `novacron login`")
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use novacron_api::{Problem, ProblemCode};
    use serde_json::{Value, json};

    use super::*;
    use crate::client::fake::{FakeAuthority, FakeMember, FakeResponse, RecordedRequest};

    /// A context with a login, and a member that accepts only the refreshed access token.
    struct TestLogin {
        member: FakeMember,
        path: String,
        _dir: tempfile::TempDir,
    }

    impl TestLogin {
        fn new(refresh_at_ms: i64, lost_responses: usize) -> Self {
            let (authority, dir) = (FakeAuthority::new(), tempfile::tempdir().unwrap());
            let path = authority.write_context(dir.path());
            let mut file = ContextEditor::open(Path::new(&path)).unwrap();
            file.set("refresh_token", "r1");
            file.set("refresh_at_ms", refresh_at_ms);
            file.set("project", "web");
            file.save().unwrap();
            let pair =
                json!({ "access_token": "a2", "refresh_token": "r2", "expires_in_s": 86_400 });
            let member =
                authority.member(move |number, request| match request.header("authorization") {
                    _ if number < lost_responses => FakeResponse::HangUp,
                    None => FakeResponse::json(200, &pair),
                    Some("Bearer a2") => FakeResponse::json(200, &json!({})),
                    Some(_) => {
                        FakeResponse::problem(&Problem::new(ProblemCode::Unauthenticated, "no"))
                    }
                });
            Self { member, path, _dir: dir }
        }

        fn client(&self) -> Client {
            let context =
                Context::load(Path::new(&self.path), std::slice::from_ref(&self.member.endpoint));
            crate::client::connect(&context.unwrap()).with_retry_timeout(Duration::ZERO)
        }

        fn refreshes(&self) -> Vec<RecordedRequest> {
            self.member
                .requests()
                .into_iter()
                .filter(|it| it.target == "/api/v1/auth/refresh")
                .collect()
        }
    }

    #[test]
    fn concurrent_commands_use_a_refresh_token_once() {
        let login = TestLogin::new(0, 0);
        std::thread::scope(|scope| {
            for client in [(); 4].map(|()| login.client()) {
                scope.spawn(move || client.get::<Value>("/vms").unwrap());
            }
        });
        assert_eq!((login.refreshes().len(), login.member.requests().len()), (1, 5));
        assert_eq!(login.refreshes()[0].json(), json!({ "refresh_token": "r1" }));
        assert_eq!(
            ContextEditor::open(Path::new(&login.path)).unwrap().get("refresh_token"),
            Some("r2")
        );
    }

    #[test]
    fn refused_token_is_refreshed_and_the_request_repeated_in_its_project() {
        let login = TestLogin::new(i64::MAX, 0);
        login.client().get::<Value>("/vms?limit=1").unwrap();
        let targets: Vec<_> = login.member.requests().into_iter().map(|it| it.target).collect();
        let list = "/api/v1/vms?limit=1&project=web";
        assert_eq!(targets, [list, "/api/v1/auth/refresh", list]);
    }

    #[test]
    fn next_command_retries_a_lost_refresh_with_the_same_key() {
        let login = TestLogin::new(0, 1);
        login.client().get::<Value>("/vms").unwrap_err();
        login.client().get::<Value>("/vms").unwrap();
        let sent = login.refreshes();
        assert_eq!(sent[0].headers["idempotency-key"], sent[1].headers["idempotency-key"]);
    }
}
