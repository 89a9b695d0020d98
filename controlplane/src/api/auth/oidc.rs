//! OpenID Connect (OIDC) client: the authorization code flow with PKCE (RFC 7636) for browsers, and
//! the device flow (RFC 8628) for the CLI.
//!
//! The member is the provider's client in both flows, so users never hold the provider's tokens.
//! Methods that call the provider block; handlers run them through [`ProviderCall::run`].

mod claims;
mod discovery;
mod error;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

pub(crate) use claims::OidcUser;
use discovery::{CACHE_TTL, CachedMetadata, ProviderMetadata};
pub use error::OidcError;
use novacron_api::ProblemCode;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::{
    AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointNotSet, EndpointSet,
    ExtraTokenFields, HttpRequest, HttpResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    Scope, StandardDeviceAuthorizationResponse, StandardRevocableToken, StandardTokenResponse,
    SyncHttpClient, TokenResponse as _,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::jwt;
use super::limits::PublicPermit;
use crate::api::http::ApiError;
use crate::clock::Clock;
use crate::config::OidcConfig;
use crate::outbound::{Outbound, OutboundError};

/// Maximum number of concurrent calls to the provider. Each occupies a thread.
const CALLS_MAX: usize = 32;

type ProviderTokens = StandardTokenResponse<IdTokenField, BasicTokenType>;
type OauthClient<HasTokenUrl> = oauth2::Client<
    BasicErrorResponse,
    ProviderTokens,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    HasTokenUrl,
>;

/// The field that OIDC adds to an OAuth token response.
#[derive(Debug, Serialize, Deserialize)]
struct IdTokenField {
    id_token: String,
}

impl ExtraTokenFields for IdTokenField {}

impl SyncHttpClient for Outbound {
    type Error = OutboundError;

    fn call(&self, request: HttpRequest) -> Result<HttpResponse, OutboundError> {
        self.send_blocking(request)
    }
}

/// Client of the configured OIDC provider.
#[derive(Debug)]
pub struct OidcProvider {
    config: OidcConfig,
    secret: Option<ClientSecret>,
    http: Outbound,
    clock: Clock,
    cache: Mutex<Option<CachedMetadata>>,
    calls: Arc<Semaphore>,
}

/// The random values that tie the provider's response to the browser that began the login.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BrowserSecrets {
    pub(crate) state: CsrfToken,
    nonce: CsrfToken,
    verifier: PkceCodeVerifier,
}

/// Result of polling the provider once for a device login.
#[derive(Debug)]
pub(crate) enum DeviceProgress {
    Pending,
    SlowDown,
    Approved(OidcUser),
}

/// One client's permission to call the provider once.
#[derive(Debug)]
pub(crate) struct ProviderCall {
    pub(crate) provider: Arc<OidcProvider>,
    pub(crate) permit: PublicPermit,
}

impl ProviderCall {
    /// Runs `call` on a blocking thread, which keeps the permits even if the request is cancelled.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        call: impl FnOnce(&OidcProvider) -> Result<T, OidcError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let Self { provider, permit } = self;
        let slot = Arc::clone(&provider.calls).try_acquire_owned().map_err(|_| {
            ApiError::new(ProblemCode::NotReady, "too many OIDC logins are in progress")
                .retry_after(Duration::from_secs(1))
        })?;
        let task = tokio::task::spawn_blocking(move || {
            let _permits = (permit, slot);
            call(&provider)
        });
        Ok(task.await.map_err(ApiError::internal)??)
    }
}

impl OidcProvider {
    /// Creates the client without contacting the provider, so a member can start while it is down.
    ///
    /// # Errors
    /// If the client secret or the CA file cannot be read.
    pub fn new(config: OidcConfig, clock: Clock) -> Result<Arc<Self>, OidcError> {
        jwt::install_provider();
        let secret = config.client_secret_file.clone().map(|path| {
            std::fs::read_to_string(&path).map_err(|cause| OidcError::SecretFile { path, cause })
        });
        Ok(Arc::new(Self {
            secret: secret.transpose()?.map(|text| ClientSecret::new(text.trim().to_owned())),
            http: Outbound::new(config.ca_file.as_deref())?,
            config,
            clock,
            cache: Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
        }))
    }

    /// Returns the URL to send a browser to, and the secrets needed to finish its login.
    pub(crate) fn begin_browser_login(&self) -> Result<(String, BrowserSecrets), OidcError> {
        let redirect_url = self.redirect_url()?;
        let metadata = self.metadata(CACHE_TTL)?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = CsrfToken::new_random();
        let (url, state) = self
            .client(&metadata)
            .set_auth_uri(metadata.authorization_endpoint.clone())
            .set_redirect_uri(redirect_url)
            .authorize_url(CsrfToken::new_random)
            .add_scopes(self.scopes())
            .add_extra_param("nonce", nonce.secret().clone())
            .set_pkce_challenge(challenge)
            .url();
        Ok((url.into(), BrowserSecrets { state, nonce, verifier }))
    }

    /// Redeems an authorization code. The caller must have checked `secrets.state`.
    pub(crate) fn finish_browser_login(
        &self,
        code: String,
        secrets: BrowserSecrets,
    ) -> Result<OidcUser, OidcError> {
        let metadata = self.metadata(CACHE_TTL)?;
        let tokens = self
            .client(&metadata)
            .set_redirect_uri(self.redirect_url()?)
            .exchange_code(AuthorizationCode::new(code))
            .set_pkce_verifier(secrets.verifier)
            .request(&self.http)?;
        self.identify(&tokens, Some(secrets.nonce.secret().as_str()))
    }

    pub(crate) fn begin_device_login(
        &self,
    ) -> Result<StandardDeviceAuthorizationResponse, OidcError> {
        let metadata = self.metadata(CACHE_TTL)?;
        let url = metadata.device_authorization_endpoint.clone();
        let url =
            url.ok_or(OidcError::Unsupported("the provider does not offer the device flow"))?;
        let client = self.client(&metadata).set_device_authorization_url(url);
        Ok(client.exchange_device_code().add_scopes(self.scopes()).request(&self.http)?)
    }

    /// Asks the provider once whether the user has approved a device login.
    pub(crate) fn poll_device_login(
        &self,
        grant: &StandardDeviceAuthorizationResponse,
    ) -> Result<DeviceProgress, OidcError> {
        let metadata = self.metadata(CACHE_TTL)?;
        // The oauth2 crate offers only a polling loop. To poll once, record its first pause instead
        // of sleeping, and give it a clock that then passes the timeout.
        let pause = OnceLock::new();
        let record_pause = |interval: Duration| {
            let _ = pause.set(interval);
        };
        let result = self
            .client(&metadata)
            .exchange_device_access_token(grant)
            .set_time_fn(|| {
                (UNIX_EPOCH + Duration::from_secs(u64::from(pause.get().is_some()))).into()
            })
            .request(&self.http, record_pause, Some(Duration::ZERO));
        match pause.get() {
            Some(pause) if *pause > grant.interval() => Ok(DeviceProgress::SlowDown),
            Some(_) => Ok(DeviceProgress::Pending),
            None => {
                let tokens = result?;
                self.identify(&tokens, None).map(DeviceProgress::Approved)
            }
        }
    }

    /// Verifies the provider's tokens and returns the user whom they describe.
    fn identify(
        &self,
        tokens: &ProviderTokens,
        nonce: Option<&str>,
    ) -> Result<OidcUser, OidcError> {
        let id_token = &tokens.extra_fields().id_token;
        let header = jsonwebtoken::decode_header(id_token)?;
        let mut metadata = self.metadata(CACHE_TTL)?;
        // The provider may have rotated its keys. Only the provider chooses the token's key id, so
        // callers cannot use this to force fetches.
        if claims::find_key(&metadata.keys, &header).is_none() {
            metadata = self.metadata(Duration::ZERO)?;
        }
        let verified = claims::verify(&self.config, &metadata.keys, id_token, nonce)?;
        // A provider may send profile claims only from its UserInfo endpoint (OpenID Connect Core
        // 1.0 section 5.4).
        let wanted = [&self.config.username_claim, &self.config.groups_claim];
        let userinfo: Option<Value> = match &metadata.userinfo_endpoint {
            Some(url) if wanted.iter().any(|name| claims::claim(&verified, name).is_none()) => {
                Some(discovery::get_json(
                    &self.http,
                    url,
                    Some(tokens.access_token().secret().as_str()),
                )?)
            }
            _ => None,
        };
        claims::user_of(&self.config, &verified, userinfo.as_ref())
    }

    /// Returns metadata that is at most `age_max` old. Concurrent callers share one fetch.
    fn metadata(&self, age_max: Duration) -> Result<Arc<ProviderMetadata>, OidcError> {
        let mut cache = self.cache.lock();
        cache.take_if(|cached| !cached.is_fresh(self.clock.now(), age_max));
        let cached = cache.get_or_insert_with(|| {
            let result = discovery::discover(&self.http, &self.config.issuer);
            let result = result.map(Arc::new).map_err(|error| error.to_string());
            CachedMetadata { at: self.clock.now(), result }
        });
        cached.result.clone().map_err(OidcError::Provider)
    }

    fn client(&self, metadata: &ProviderMetadata) -> OauthClient<EndpointSet> {
        let methods = metadata.token_endpoint_auth_methods_supported.as_ref();
        let has_basic = methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic"));
        let client =
            OauthClient::<EndpointNotSet>::new(ClientId::new(self.config.client_id.clone()))
                .set_auth_type(if has_basic { AuthType::BasicAuth } else { AuthType::RequestBody })
                .set_token_uri(metadata.token_endpoint.clone());
        match &self.secret {
            Some(secret) => client.set_client_secret(secret.clone()),
            None => client,
        }
    }

    fn redirect_url(&self) -> Result<RedirectUrl, OidcError> {
        let missing = OidcError::Unsupported("browser logins need the setting `oidc.redirect_url`");
        self.config.redirect_url.clone().ok_or(missing)
    }

    fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.config.scopes.iter().cloned().map(Scope::new)
    }
}
