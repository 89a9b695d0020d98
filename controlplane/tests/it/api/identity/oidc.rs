//! Tests of invalid ID tokens. A real provider issues none, so a scripted one stands in.

use std::future::ready;
use std::net::TcpListener;

use axum::routing::any;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::login::{anonymous, wait_for_denial};
use crate::api::fixture::TestMember;

fn key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

/// Builds a provider that publishes key 1 and approves each device login with `id_token`.
fn provider(issuer: &str, id_token: watch::Receiver<String>) -> Router {
    let fixed = |body: Value| any(move || ready(Json(body.clone())));
    let metadata = json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/keys"),
        "authorization_endpoint": issuer,
        "token_endpoint": format!("{issuer}/token"),
        "device_authorization_endpoint": format!("{issuer}/device"),
    });
    let x = URL_SAFE_NO_PAD.encode(key(1).public_key());
    let grant = json!({
        "device_code": "d", "user_code": "u", "verification_uri": issuer, "expires_in": 600,
    });
    // These handlers read the request body, so that the connection can be reused.
    let device = move |_: String| ready(Json(grant.clone()));
    let token = move |_: String| {
        let id_token = id_token.borrow().clone();
        ready(Json(json!({ "access_token": "a", "token_type": "bearer", "id_token": id_token })))
    };
    Router::new()
        .route("/.well-known/openid-configuration", fixed(metadata))
        .route("/keys", fixed(json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": x }] })))
        .route("/device", any(device))
        .route("/token", any(token))
}

#[test]
fn invalid_id_tokens_are_refused_and_audited() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let oidc = json!({ "issuer": issuer, "client_id": "novacron" });
    let member = TestMember::with_sections(&json!({}), &oidc);
    let (id_token, issued) = watch::channel(String::new());
    let router = provider(&issuer, issued);
    member.runtime.spawn(async move {
        axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), router).await
    });
    let log_in = |signer: u8, alg: &str, claim: &str, value: Value| {
        let mut claims = json!({
            "iss": issuer, "aud": "novacron", "exp": u32::MAX, "sub": "7",
            "preferred_username": "ann",
        });
        claims[claim] = value;
        let parts = [json!({ "alg": alg }), claims];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = URL_SAFE_NO_PAD.encode(key(signer).sign(message.as_bytes()));
        id_token.send_replace(format!("{message}.{signature}"));
        let started = anonymous(&member, "POST", "/auth/oidc/device").send(None).expect(200);
        let poll = json!({ "ticket": started.json["ticket"] });
        anonymous(&member, "POST", "/auth/oidc/device/token").send(Some(poll))
    };
    for (signer, alg, claim, value, reason) in [
        (1, "EdDSA", "exp", json!(1_000), "ExpiredSignature"),
        (2, "EdDSA", "sub", json!("7"), "InvalidSignature"),
        (1, "EdDSA", "aud", json!("other"), "InvalidAudience"),
        (1, "EdDSA", "iss", json!("https://other.example"), "InvalidIssuer"),
        (1, "HS256", "sub", json!("7"), "must be signed with"),
    ] {
        log_in(signer, alg, claim, value).expect(401);
        wait_for_denial(&member, reason);
    }
    member.get("/users/ann").expect(404);
    assert_eq!(log_in(1, "EdDSA", "sub", json!("7")).expect(200).json["status"], "complete");
    let metrics = String::from_utf8(member.get("/metrics").expect(200).body).unwrap();
    assert!(metrics.contains(r#"{method="oidc",result="refused"} 5"#), "{metrics}");
    assert!(metrics.contains(r#"{method="oidc",result="success"} 1"#), "{metrics}");
}
