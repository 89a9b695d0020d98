//! `novacron login` and `novacron logout`: obtain and end the credentials of a context.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::thread;
use std::time::{Duration, Instant};

use novacron_api::ProblemCode;
use novacron_api::identity::login::{PasswordLogin, TokenPair, WhoAmI};
use novacron_api::identity::oidc::{DeviceLogin, DeviceLoginStatus, DevicePoll, LoginMethods};
use novacron_client::{ApiRequest, BearerToken, Client};
use serde_json::json;

use crate::context::edit::ContextEditor;
use crate::context::{self, Context};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{client, output, prompt};

/// Added to the polling interval when the provider asks for it (RFC 8628 section 3.5).
const SLOW_DOWN: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  novacron login                       # through the OIDC provider, if the cluster has one
  novacron login ann                   # with a password
  novacron login ann.lee --ldap        # with the password of the LDAP directory
  novacron login --api-token < token

Without a terminal, the password and then the TOTP code are read as lines of standard input.")]
pub(crate) struct LoginArgs {
    /// Log in as this user, with a password
    user: Option<String>,
    /// Log in as a user of the LDAP directory instead of a local one
    #[arg(long, conflicts_with = "api_token")]
    ldap: bool,
    /// Read an API token from the terminal or standard input, and save it
    #[arg(long, conflicts_with = "user")]
    api_token: bool,
    /// Replace the API token that the context holds
    #[arg(long)]
    force: bool,
}

pub(crate) fn login(invocation: &Invocation, args: LoginArgs) -> CliResult {
    let context = invocation.context()?;
    let path = context.path.clone();
    if context.has_api_token() && !args.force {
        let cause =
            format!("cannot log in: that would replace the API token in {}", path.display());
        return Err(CliError::new(cause)
            .hint("make another context with `novacron context create NAME`, or use --force"));
    }
    fs::set_permissions(&path, Permissions::from_mode(0o600))
        .map_err(|error| context::unwritable(&path, &error))?;
    if args.api_token {
        save_api_token(&context)?;
    } else {
        // Do not hold the file's lock while waiting for the user.
        let device = ContextEditor::open(&path)?.get("device").map(str::to_owned);
        let tokens = obtain_tokens(&client::connect(&context), args.user, args.ldap, device)?;
        end_replaced_login(&context);
        let mut file = ContextEditor::open(&path)?;
        file.set_login(&tokens)?;
        file.save()?;
    }
    let who = invocation.new_client()?.get::<WhoAmI>("/auth/whoami")?;
    invocation.output.print(&who.value, format!("logged in as {}\n", who.view.user.meta.name))
}

pub(crate) fn logout(invocation: &Invocation) -> CliResult {
    let context = invocation.context()?;
    if context.has_api_token() {
        return Err(CliError::new("cannot log out: the context holds an API token, not a login")
            .hint("revoke the token with `novacron api-token delete`"));
    }
    if context.token.is_some() {
        end_login(invocation.client()?)?;
        let mut file = ContextEditor::open(&context.path)?;
        file.clear_credentials();
        file.save()?;
    }
    invocation.output.print(&json!({}), "logged out\n".to_owned())
}

/// Ends the client's login. Succeeds if it has already expired or been revoked.
fn end_login(client: &Client) -> CliResult {
    match client.execute(&ApiRequest::post_empty("/auth/logout")) {
        Err(error) if !error.is(ProblemCode::Unauthenticated) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Ends the context's login, if any, which would otherwise stay valid after the next `logout`.
fn end_replaced_login(context: &Context) {
    if context.refresh_at.is_some()
        && let Err(error) = end_login(&client::connect(context))
    {
        output::warn([format!("cannot end the previous login: {error}")]);
    }
}

/// Reads an API token, and saves it if the cluster accepts it.
fn save_api_token(context: &Context) -> CliResult {
    let text = prompt::secret("API token")?;
    let invalid = || CliError::new("the API token is empty or has invalid characters");
    let mut candidate = context.clone();
    candidate.token = Some(BearerToken::parse(&text).ok_or_else(invalid)?);
    candidate.refresh_at = None;
    client::connect(&candidate).get::<WhoAmI>("/auth/whoami")?;
    end_replaced_login(context);
    let mut file = ContextEditor::open(&context.path)?;
    file.clear_credentials();
    file.set("token", text.trim());
    file.save()
}

fn obtain_tokens(
    client: &Client,
    user: Option<String>,
    ldap: bool,
    device: Option<String>,
) -> CliResult<TokenPair> {
    let methods = client.public::<LoginMethods>(&ApiRequest::get("/auth/methods"))?.view;
    let user = match user {
        Some(user) => user,
        None if methods.oidc && !ldap => return device_login(client),
        None => prompt::line("User name")?,
    };
    let login = PasswordLogin {
        user,
        password: prompt::secret("Password")?,
        totp: None,
        cookie: false,
        device,
    };
    let path = if ldap { "/auth/ldap/login" } else { "/auth/login" };
    let send =
        |login: &PasswordLogin| client.public::<TokenPair>(&ApiRequest::post_json(path, login));
    let response = match send(&login) {
        Err(error) if error.is(ProblemCode::TotpRequired) => send(&PasswordLogin {
            totp: Some(prompt::line("TOTP code")?.replace(' ', "")),
            ..login
        }),
        Err(error)
            if methods.ldap
                && !ldap
                && (error.is(ProblemCode::Unauthenticated)
                    || error.is(ProblemCode::InvalidRequest)) =>
        {
            return Err(CliError::from(error).hint("for a user of the directory, add --ldap"));
        }
        response => response,
    };
    Ok(response?.view)
}

/// Waits until the user approves the login at the OIDC provider.
fn device_login(client: &Client) -> CliResult<TokenPair> {
    let login = client.public::<DeviceLogin>(&ApiRequest::post_empty("/auth/oidc/device"))?.view;
    output::note(&format!(
        "open {} and confirm the code {}",
        login.verification_url, login.user_code
    ));
    let poll = DevicePoll { ticket: login.ticket };
    let mut interval = Duration::from_secs(login.interval_s);
    let started = Instant::now();
    while started.elapsed().saturating_add(interval).as_secs() < login.expires_in_s {
        thread::sleep(interval);
        let request = ApiRequest::post_json("/auth/oidc/device/token", &poll);
        match client.public::<DeviceLoginStatus>(&request)?.view {
            DeviceLoginStatus::Pending => {}
            DeviceLoginStatus::SlowDown => interval += SLOW_DOWN,
            DeviceLoginStatus::Complete { tokens } => return Ok(tokens),
        }
    }
    Err(CliError::new("cannot log in: the code expired before it was confirmed"))
}
