//! Argon2id password hashes (RFC 9106) and time-based one-time passwords (RFC 6238).
//!
//! Hashing uses the parameters of the OWASP Password Storage Cheat Sheet: 19 MiB, two passes, one
//! lane. The blocking task owns the permit, so cancelled requests cannot exceed the limit.

use argon2::{Argon2, PasswordHasher as _, PasswordVerifier as _};
use novacron_api::identity::login::TotpEnrolment;
use novacron_controlplane_core::resources::user::User;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::{PASSWORD_LEN_MAX, PASSWORD_LEN_MIN};
use novacron_protocol::{Timestamp, UserId};
use tokio::task::spawn_blocking;

use super::hash_queue::HashTicket;
use crate::api::http::ApiError;
use crate::random;
use crate::secrets::{Keyring, SealPurpose};

/// Length of a TOTP seed, as recommended by RFC 4226 section 4.
const SEED_BYTES: usize = 20;

/// Checks the length of a new password, and returns its encrypted hash.
pub(crate) async fn hash(
    keyring: &Keyring,
    ticket: HashTicket,
    user: UserId,
    password: String,
) -> Result<Sealed, ApiError> {
    if !(PASSWORD_LEN_MIN..=PASSWORD_LEN_MAX).contains(&password.chars().count()) {
        let message = format!("must be {PASSWORD_LEN_MIN} to {PASSWORD_LEN_MAX} characters");
        return Err(ApiError::invalid("/password", message));
    }
    let permit = ticket.wait().await;
    let hashing = spawn_blocking(move || {
        let _permit = permit;
        Argon2::default().hash_password(password.as_bytes()).map(|hash| hash.to_string())
    });
    let hash = hashing.await.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    Ok(keyring.seal(SealPurpose::User(user), hash.as_bytes()).await?)
}

/// Whether `password` is the user's. Takes as long if the user is unknown or has no password.
///
/// Errors must not reveal who has a password. A locked current data key therefore fails the check
/// for everyone, and a hash that still cannot be decrypted counts as missing.
pub(crate) async fn verify(
    keyring: &Keyring,
    ticket: HashTicket,
    user: Option<&User>,
    password: String,
) -> Result<bool, ApiError> {
    keyring.wait_for_current_key().await?;
    let hash = user.and_then(|user| {
        let (name, sealed) = (&user.meta.name, user.status.password.as_ref()?);
        keyring
            .open_cached(SealPurpose::User(user.meta.id), sealed)
            .inspect_err(|error| tracing::warn!(user = %name, %error, "cannot decrypt a password"))
            .ok()
    });
    let hash = hash.map(String::from_utf8).transpose().map_err(ApiError::internal)?;
    let permit = ticket.wait().await;
    let verifying = spawn_blocking(move || {
        let _permit = permit;
        let Some(hash) = hash else {
            let _ = std::hint::black_box(Argon2::default().hash_password(password.as_bytes()));
            return false;
        };
        Argon2::default().verify_password(password.as_bytes(), hash.as_str()).is_ok()
    });
    verifying.await.map_err(ApiError::internal)
}

/// Generates a TOTP seed. Returns it encrypted, and in the formats of authenticator apps.
pub(crate) async fn generate_totp(
    keyring: &Keyring,
    user: UserId,
    account: String,
) -> Result<(Sealed, TotpEnrolment), ApiError> {
    let seed = random::secret().0[..SEED_BYTES].to_vec();
    let sealed = keyring.seal(SealPurpose::User(user), &seed).await?;
    let totp = totp(seed, &account)?;
    let uri = totp.to_url().map_err(ApiError::internal)?;
    Ok((sealed, TotpEnrolment { secret: totp.secret().to_base32(), uri }))
}

/// Returns the time step of `code` if it is the user's previous, current or next TOTP code.
pub(crate) async fn totp_step(
    keyring: &Keyring,
    user: &User,
    code: &str,
    now: Timestamp,
) -> Result<Option<u64>, ApiError> {
    let Some(factor) = &user.status.totp else { return Ok(None) };
    let seed = keyring.open(SealPurpose::User(user.meta.id), &factor.seed).await?;
    Ok(totp(seed, user.meta.name.as_str())?.check(code, now.0 / 1000))
}

fn totp(seed: Vec<u8>, account: &str) -> Result<totp_rs::Totp, ApiError> {
    let builder = totp_rs::Builder::new().with_issuer(Some("NovaCron")).with_account_name(account);
    builder.with_secret(seed).build().map_err(ApiError::internal)
}
