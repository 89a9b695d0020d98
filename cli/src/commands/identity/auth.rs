//! `novacron auth`: shows the caller's identity, and manages logins, passwords and TOTP.

use clap::Subcommand;
use novacron_api::identity::login::{ConfirmTotp, LoginView, SetPassword, TotpEnrolment, WhoAmI};
use novacron_client::{ApiRequest, Client, JsonResult};
use novacron_protocol::{Name, ObjectId};
use serde_json::{Value, json};

use super::access;
use super::user::UserFilter;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table};
use crate::output::{self, age};
use crate::prompt;

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Show your user, groups and credential
    Whoami,
    /// Check whether you have a permission, or list your permissions
    CanI(access::CanIArgs),
    /// Enter your password again, so that commands that issue credentials do not ask for it
    Confirm,
    /// List active logins
    Logins(UserFilter),
    /// End a login, and close its consoles and event streams
    Revoke {
        /// ID of the login
        login: ObjectId,
    },
    /// Set a password, read from the terminal or standard input
    Password {
        /// Set this user's password instead of yours
        #[arg(long)]
        user: Option<Name>,
    },
    /// Manage time-based one-time passwords (TOTP), the second factor of password logins
    #[command(subcommand)]
    Totp(TotpCommand),
    /// Replace the key that signs access tokens
    RotateKey {
        /// Refuse access tokens of the old key now, instead of letting them expire
        #[arg(long)]
        immediate: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TotpCommand {
    /// Set up an authenticator app, and require its code for your logins
    Enable,
    /// Stop requiring a code; asks for your password or a current code
    Disable {
        /// Disable TOTP for this user instead of yourself
        #[arg(long)]
        user: Option<Name>,
    },
}

pub(crate) fn run(invocation: &Invocation, command: AuthCommand) -> CliResult {
    let client = invocation.client()?;
    let done = |text: &str| invocation.output.print(&json!({}), format!("{text}\n"));
    match command {
        AuthCommand::Whoami => {
            let who = whoami(client)?;
            invocation.output.print(&who.value, describe(invocation, &who.view))
        }
        AuthCommand::CanI(args) => access::can_i(invocation, &args),
        AuthCommand::Confirm => {
            client.confirm_login(prompt::secret("Your password")?)?;
            done("the login is confirmed")
        }
        AuthCommand::Logins(filter) => {
            let logins = client.list::<LoginView>(&format!("/logins{}", filter.query()))?;
            invocation.output.show(&logins.value, || Ok(list(invocation, &logins.view)))
        }
        AuthCommand::Revoke { login } => {
            client.delete(&format!("/logins/{login}"))?;
            done(&format!("login {login} is revoked"))
        }
        AuthCommand::Password { user } => {
            let own = whoami(client)?.view.user;
            let user = user.unwrap_or_else(|| own.meta.name.clone());
            let needs_current = user == own.meta.name && own.has_password;
            let current_password =
                needs_current.then(|| prompt::secret("Current password")).transpose()?;
            let body = SetPassword { password: prompt::new_password()?, current_password };
            client.execute(&ApiRequest::put_json(&format!("/users/{user}/password"), &body))?;
            done(&format!("the password of {user} is set"))
        }
        AuthCommand::Totp(TotpCommand::Enable) => {
            let path = format!("/users/{}/totp", whoami(client)?.view.user.meta.name);
            let seed = client.post_empty::<TotpEnrolment>(&path)?.view;
            output::note(&format!("add this key to your authenticator app: {}", seed.secret));
            output::note(&format!("or import this URI: {}", seed.uri));
            let code = prompt::line("TOTP code")?.replace(' ', "");
            client.execute(&ApiRequest::put_json(&path, &ConfirmTotp { code }))?;
            done("TOTP is enabled")
        }
        AuthCommand::Totp(TotpCommand::Disable { user }) => {
            let own = whoami(client)?.view.user;
            let user = user.unwrap_or_else(|| own.meta.name.clone());
            let needs_proof = user == own.meta.name && own.has_totp;
            let body = if needs_proof { read_password_or_code()? } else { json!({}) };
            let path = format!("/users/{user}/totp/disable");
            client.execute(&ApiRequest::post_json(&path, &body))?;
            done(&format!("TOTP is disabled for {user}"))
        }
        AuthCommand::RotateKey { immediate } => {
            client.execute(&ApiRequest::post_empty(&format!(
                "/auth/rotate-key?immediate={immediate}"
            )))?;
            done("the signing key is replaced")
        }
    }
}

/// Reads one answer, which is a TOTP code if it has six digits.
fn read_password_or_code() -> CliResult<Value> {
    let answer = prompt::secret("Password or TOTP code")?;
    let code = answer.replace(' ', "");
    Ok(if code.len() == 6 && code.bytes().all(|byte| byte.is_ascii_digit()) {
        json!({ "code": code })
    } else {
        json!({ "password": answer })
    })
}

fn whoami(client: &Client) -> JsonResult<WhoAmI> {
    client.get("/auth/whoami")
}

fn describe(invocation: &Invocation, who: &WhoAmI) -> String {
    let login = who.login.map(|id| format!("login {id}"));
    let credential = login.or_else(|| who.api_token.map(|id| format!("API token {id}")));
    let mut fields = Fields::default();
    fields
        .push("user", Cell::new(&who.user.meta.name))
        .push("kind", Cell::new(who.user.spec.kind))
        .push("cluster role", Cell::or_dash(who.user.spec.role))
        .push("groups", Cell::or_dash(Some(who.groups.join(", "))))
        .push("credential", Cell::or_dash(credential))
        .push("expires", Cell::or_dash(who.expires_at.map(|at| age::until(at, invocation.now))));
    if let Some(project) = &who.scope.project {
        fields.push("limited to project", Cell::new(project));
    }
    if let Some(role) = &who.scope.role {
        fields.push("limited to role", Cell::new(role));
    }
    invocation.output.fields(&fields)
}

fn list(invocation: &Invocation, logins: &[LoginView]) -> String {
    let mut table = Table::new(&["ID", "USER", "FROM", "CURRENT", ">EXPIRES", ">AGE"]);
    for login in logins {
        table.row(vec![
            Cell::new(login.id),
            Cell::new(&login.user),
            Cell::or_dash(login.address),
            Cell::or_dash(login.current.then_some("yes")),
            Cell::new(age::until(login.expires_at, invocation.now)),
            Cell::new(age::since(login.created_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no logins")
}
