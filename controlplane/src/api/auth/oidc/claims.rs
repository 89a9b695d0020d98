//! Validates ID tokens, and derives a user's name and groups from their claims.

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Header, Validation};
use novacron_protocol::Name;
use serde_json::Value;

use super::error::OidcError;
use crate::api::auth::external::{select_groups, to_name};
use crate::config::OidcConfig;

/// Accepted signature algorithms. HMAC is excluded, because its key is not private to the provider.
const ALGORITHMS: [Algorithm; 3] = [Algorithm::RS256, Algorithm::ES256, Algorithm::EdDSA];
/// Maximum length of a subject in bytes (OpenID Connect Core 1.0 section 2).
const SUBJECT_LEN_MAX: usize = 255;

/// A user whom the provider has authenticated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OidcUser {
    pub(crate) issuer: String,
    pub(crate) subject: String,
    /// Name to use if the user is new. It does not identify the user.
    pub(crate) name: Name,
    /// The user's groups at the provider, each as `oidc:NAME`.
    pub(crate) groups: Vec<String>,
}

/// Finds the key that a token's header names. Without a key id, the key's type decides.
pub(super) fn find_key(keys: &[Jwk], header: &Header) -> Option<DecodingKey> {
    keys.iter()
        .filter(|key| header.kid.is_none() || key.common.key_id == header.kid)
        .filter(|key| matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature)))
        .filter_map(|key| DecodingKey::from_jwk(key).ok())
        .find(|key| key.family() == header.alg.family())
}

/// Validates an ID token (OpenID Connect Core 1.0 section 3.1.3.7) and returns its claims. Allows
/// 60 s of clock skew. The device flow has no `nonce`.
pub(super) fn verify(
    config: &OidcConfig,
    keys: &[Jwk],
    token: &str,
    nonce: Option<&str>,
) -> Result<Value, OidcError> {
    let refuse = |why: &str| OidcError::Refused(format!("the ID token {why}"));
    let header = jsonwebtoken::decode_header(token)?;
    if !ALGORITHMS.contains(&header.alg) {
        return Err(refuse("must be signed with RS256, ES256 or EdDSA"));
    }
    let key = find_key(keys, &header).ok_or_else(|| refuse("is signed with an unknown key"))?;
    let mut validation = Validation::new(header.alg);
    validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    validation.set_issuer(&[&config.issuer]);
    validation.set_audience(&[&config.client_id]);
    validation.validate_nbf = true;
    let claims = jsonwebtoken::decode::<Value>(token, &key, &validation)?.claims;
    let has_other_audiences = claims["aud"].as_array().is_some_and(|all| all.len() > 1);
    if (has_other_audiences || !claims["azp"].is_null()) && claims["azp"] != config.client_id {
        return Err(refuse("was issued to another client"));
    }
    if nonce.is_some_and(|nonce| claims["nonce"] != nonce) {
        return Err(refuse("belongs to another login"));
    }
    Ok(claims)
}

/// Looks up a claim by its name, or by a JSON pointer if `name` begins with `/`.
pub(super) fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let value = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
    value.filter(|value| !value.is_null())
}

/// Builds the user from the verified claims of `id_token`. `userinfo` supplies missing claims.
pub(super) fn user_of(
    config: &OidcConfig,
    id_token: &Value,
    userinfo: Option<&Value>,
) -> Result<OidcUser, OidcError> {
    let unusable =
        |name: &str| OidcError::Refused(format!("the provider sent no usable `{name}` claim"));
    let subject =
        id_token["sub"].as_str().filter(|text| (1..=SUBJECT_LEN_MAX).contains(&text.len()));
    let subject = subject.ok_or_else(|| unusable("sub"))?;
    if userinfo.is_some_and(|info| info["sub"] != subject) {
        return Err(OidcError::Refused("the UserInfo response is for another user".to_owned()));
    }
    let find = |name: &str| claim(id_token, name).or_else(|| claim(userinfo?, name));
    let name = find(&config.username_claim).and_then(Value::as_str);
    let name = name.and_then(|name| to_name(name).or_else(|| to_name(subject)));
    let name = name.ok_or_else(|| unusable(&config.username_claim))?;
    let groups: Vec<&str> = match find(&config.groups_claim) {
        None => Vec::new(),
        Some(Value::String(group)) => vec![group.as_str()],
        Some(Value::Array(groups)) => groups.iter().filter_map(Value::as_str).collect(),
        Some(_) => return Err(unusable(&config.groups_claim)),
    };
    let groups = select_groups("oidc", groups, &config.allowed_groups)
        .map_err(|refusal| OidcError::Refused(format!("{name} {refusal}")))?;
    Ok(OidcUser { issuer: config.issuer.clone(), subject: subject.to_owned(), name, groups })
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    const ISSUER: &str = "https://id.example";

    fn config() -> OidcConfig {
        serde_json::from_value(json!({ "issuer": ISSUER, "client_id": "novacron" })).unwrap()
    }

    /// Verifies a token with one changed claim, signed by key `signer`. The provider has key 1.
    fn check(signer: u8, header: &Value, name: &str, value: Value) -> Result<Value, String> {
        crate::api::auth::jwt::install_provider();
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let x = URL_SAFE_NO_PAD.encode(key(1).public_key());
        let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "one", "x": x });
        let mut claims = json!({ "iss": ISSUER, "aud": "novacron", "exp": u32::MAX, "sub": "7" });
        claims["nonce"] = json!("n");
        claims[name] = value;
        let message =
            [header, &claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = URL_SAFE_NO_PAD.encode(key(signer).sign(message.as_bytes()));
        let keys = [serde_json::from_value(jwk).unwrap()];
        verify(&config(), &keys, &format!("{message}.{signature}"), Some("n"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn id_token_with_one_wrong_claim_is_refused() {
        let header = json!({ "alg": "EdDSA", "kid": "one" });
        assert_eq!(check(1, &header, "azp", json!("novacron")).unwrap()["sub"], "7");
        for (name, value) in [
            ("exp", json!(1_000)),
            ("exp", Value::Null),
            ("nbf", json!(u32::MAX)),
            ("iss", json!("https://other.example")),
            ("iss", Value::Null),
            ("aud", json!("other")),
            ("aud", json!(["novacron", "other"])),
            ("aud", Value::Null),
            ("azp", json!("other")),
            ("nonce", json!("earlier")),
            ("nonce", Value::Null),
        ] {
            assert!(check(1, &header, name, value.clone()).is_err(), "{name} = {value}");
        }
    }

    #[test]
    fn id_token_needs_the_providers_key_and_algorithm() {
        assert!(check(1, &json!({ "alg": "EdDSA" }), "sub", json!("7")).is_ok());
        for (signer, alg, kid, cause) in [
            (2, "EdDSA", "one", "is invalid"),
            (1, "EdDSA", "two", "unknown key"),
            (1, "RS256", "one", "unknown key"),
            (1, "HS256", "one", "must be signed with"),
        ] {
            let error =
                check(signer, &json!({ "alg": alg, "kid": kid }), "sub", json!("7")).unwrap_err();
            assert!(error.contains(cause), "{alg} {kid}: {error}");
        }
    }

    #[test]
    fn userinfo_supplies_only_missing_claims_of_the_same_subject() {
        let token = json!({ "sub": "7", "preferred_username": "Ann.Lee@example.com" });
        let mut info = json!({ "sub": "7", "preferred_username": "bob", "groups": "ops" });
        let user = user_of(&config(), &token, Some(&info)).unwrap();
        assert_eq!(user.name.as_str(), "ann-lee-example-com");
        assert_eq!(user.groups, ["oidc:ops"]);
        info["sub"] = json!("8");
        assert!(user_of(&config(), &token, Some(&info)).is_err());
    }

    #[test]
    fn user_with_too_many_groups_is_refused() {
        let groups: Vec<String> = (0..1_000).map(|number| format!("team-{number}")).collect();
        let token = json!({ "sub": "7", "preferred_username": "ann", "groups": groups });
        assert!(user_of(&config(), &token, None).unwrap_err().to_string().contains("too many"));
    }

    #[test]
    fn allowed_groups_restrict_users_and_their_groups() {
        let config = OidcConfig {
            allowed_groups: vec!["ops".to_owned()],
            groups_claim: "/realm/roles".to_owned(),
            ..config()
        };
        let user = |roles: &[&str]| {
            let token =
                json!({ "sub": "7", "preferred_username": "a", "realm": { "roles": roles } });
            user_of(&config, &token, None)
        };
        assert_eq!(user(&["sales", "ops"]).unwrap().groups, ["oidc:ops"]);
        assert!(user(&["sales"]).is_err());
    }
}
