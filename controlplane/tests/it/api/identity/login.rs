//! Tests of passwords, TOTP, access and refresh tokens, cookies, API tokens and revocation.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::{Algorithm, EncodingKey};
use novacron_api::identity::login::TokenPair;
use novacron_controlplane::secrets::SealPurpose;
use novacron_controlplane_core::command::{KeyCommand, LoginCommand};
use novacron_controlplane_core::resources::identity::secret::{DataKey, WrappedKey};
use novacron_protocol::Digest;
use novacron_protocol::identity::secret::Sealed;
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::api::fixture::{TestMember, TestRequest, TestResponse, eventually};

const PASSWORD: &str = "ann's long passphrase";

/// Starts a member with the viewer `ann`, who has a password.
fn with_ann() -> TestMember {
    let member = TestMember::start();
    let ann = json!({ "name": "ann", "spec": { "role": "viewer" }, "password": PASSWORD });
    assert_eq!(member.post("/users", ann).expect(201).json.get("token"), None);
    member
}

pub(super) fn anonymous<'a>(member: &'a TestMember, method: &str, path: &str) -> TestRequest<'a> {
    member.request(method, path).header("authorization", "")
}

fn attempt(member: &TestMember, user: &str, password: &str, totp: Option<&str>) -> TestResponse {
    let body = json!({ "user": user, "password": password, "totp": totp });
    anonymous(member, "POST", "/auth/login").send(Some(body))
}

fn tokens(response: TestResponse) -> TokenPair {
    serde_json::from_value(response.expect(200).json).unwrap()
}

fn log_in(member: &TestMember) -> TokenPair {
    tokens(attempt(member, "ann", PASSWORD, None))
}

fn refresh(member: &TestMember, tokens: &TokenPair, key: &str) -> TestResponse {
    let request = anonymous(member, "POST", "/auth/refresh").header("idempotency-key", key);
    request.send(Some(json!({ "refresh_token": tokens.refresh_token })))
}

fn whoami(member: &TestMember, token: &str) -> TestResponse {
    member.request("GET", "/auth/whoami").bearer(token).send(None)
}

fn create_token(member: &TestMember, body: Value) -> String {
    member.post("/api-tokens", body).expect(201).json["token"].as_str().unwrap().to_owned()
}

fn set_ann(member: &TestMember, spec: &Value) {
    member.call("PUT", "/users/ann", Some(json!({ "name": "ann", "spec": spec }))).expect(200);
}

#[track_caller]
pub(super) fn wait_for_denial(member: &TestMember, reason: &str) {
    eventually(|| {
        let records = member.get("/audit?all_projects=true&result=denied").expect(200).json;
        records.to_string().contains(reason).then_some(())
    });
}

#[test]
fn refused_logins_look_alike_and_are_audited() {
    let member = with_ann();
    let wrong = attempt(&member, "ann", "another passphrase", None).expect(401).problem().detail;
    set_ann(&member, &json!({ "disabled": true }));
    for user in ["ann", "admin", "nobody"] {
        assert_eq!(attempt(&member, user, PASSWORD, None).expect(401).problem().detail, wrong);
    }
    for reason in ["wrong password for user ann", "user ann is disabled", "unknown user"] {
        wait_for_denial(&member, reason);
    }
    let state = member.state();
    let ann = state.users().find(|user| user.meta.name.as_str() == "ann").unwrap();
    let sealed = ann.status.password.as_ref().unwrap();
    let hash = member.keyring.open_cached(SealPurpose::User(ann.meta.id), sealed).unwrap();
    assert!(hash.starts_with(b"$argon2id$v=19$m=19456,t=2,p=1$"));
}

#[test]
fn locked_data_key_does_not_reveal_who_has_a_password() {
    let member = with_ann();
    // Store ann's password under a data key whose root key no member has.
    let lost = Digest::of(b"lost");
    let wrapped = WrappedKey::File { root: lost, ciphertext: vec![0; 72] };
    let key = DataKey { id: 2, fingerprint: lost, wrapped, created_at: member.clock.timestamp() };
    member.propose(KeyCommand::Add(key).into());
    let state = member.state();
    let ann = state.users().find(|user| user.meta.name.as_str() == "ann").unwrap();
    let (user, revision) = (ann.meta.id, ann.status.revision);
    let hash = Sealed { key: 2, bytes: vec![0; 72] };
    member.propose(LoginCommand::SetPassword { user, revision, hash, keep: None }.into());
    let refusal = |user: &str, status: u16| {
        attempt(&member, user, PASSWORD, None).expect(status).problem().detail
    };
    assert_eq!(refusal("ann", 503), refusal("nobody", 503));

    member.call("POST", "/keys/rotate", None).expect(200);
    assert_eq!(refusal("ann", 401), refusal("nobody", 401));
    member.call("PUT", "/users/ann/password", Some(json!({ "password": PASSWORD }))).expect(204);
    log_in(&member);
}

#[test]
fn throttled_guesses_are_counted_and_spare_a_known_device() {
    let member = with_ann();
    let first = log_in(&member);
    assert!((0..50).any(|_| attempt(&member, "ann", "wrong", None).status == 429));
    let body = json!({ "user": "ann", "password": PASSWORD, "device": first.device });
    anonymous(&member, "POST", "/auth/login").send(Some(body)).expect(200);
    refresh(&member, &first, "").expect(200);
    refresh(&member, &first, "").expect(401);
    let metrics = String::from_utf8(member.get("/metrics").expect(200).body).unwrap();
    for sample in [
        r#"{method="password",result="success"} 2"#,
        r#"{method="password",result="throttled"} 1"#,
        r#"{method="refresh",result="success"} 1"#,
        r#"{method="refresh",result="refused"} 1"#,
        "novacron_logins_active 1",
    ] {
        assert!(metrics.lines().any(|line| line.ends_with(sample)), "no {sample} in {metrics}");
    }
}

#[test]
fn invalid_access_tokens_are_refused_and_audited() {
    let member = with_ann();
    let valid = log_in(&member).access_token;
    let decoded = insecure_decode::<Value>(&valid).unwrap();
    let sealed = member.state().access_token_keys().current.clone().unwrap().private;
    let key = member.keyring.open_cached(SealPurpose::SigningKey, &sealed).unwrap();
    let other_key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    let sign = |key: &[u8], claim: &str, value: Value| {
        let mut claims = decoded.claims.clone();
        claims[claim] = value;
        jsonwebtoken::encode(&decoded.header, &claims, &EncodingKey::from_ed_der(key)).unwrap()
    };
    let now_s = member.clock.timestamp().0 / 1000;
    whoami(&member, &sign(&key, "exp", json!(now_s + 900))).expect(200);

    let mut header = decoded.header.clone();
    header.alg = Algorithm::ES256;
    let header = URL_SAFE_NO_PAD.encode(serde_json::to_vec(&header).unwrap());
    for (token, reason) in [
        (sign(&key, "exp", json!(now_s - 1)), "has expired"),
        (sign(other_key.as_ref(), "exp", json!(now_s + 900)), "invalid signature"),
        (sign(&key, "aud", json!(Uuid::new_v4().to_string())), "wrong issuer or audience"),
        (format!("{header}.{}", valid.split_once('.').unwrap().1), "wrong algorithm"),
    ] {
        whoami(&member, &token).expect(401);
        wait_for_denial(&member, reason);
    }
    member.request("POST", "/auth/logout").bearer(&valid).send(None).expect(204);
    whoami(&member, &valid).expect(401);
    wait_for_denial(&member, "unknown or revoked");
}

#[test]
fn replayed_refresh_token_ends_the_login_but_a_retry_does_not() {
    let member = with_ann();
    let first = log_in(&member);
    refresh(&member, &first, "lost-response").expect(200);
    let second = tokens(refresh(&member, &first, "lost-response"));
    let third = tokens(refresh(&member, &second, ""));
    whoami(&member, &third.access_token).expect(200);
    refresh(&member, &first, "lost-response").expect(401);
    whoami(&member, &third.access_token).expect(401);
    refresh(&member, &third, "").expect(401);
    wait_for_denial(&member, "refresh token was reused");
}

#[test]
fn login_survives_the_rotation_of_signing_and_data_keys() {
    let member = with_ann();
    let old = log_in(&member);
    member.call("POST", "/auth/rotate-key", None).expect(204);
    whoami(&member, &old.access_token).expect(200);
    member.call("POST", "/auth/rotate-key?immediate=true", None).expect(204);
    whoami(&member, &old.access_token).expect(401);
    member.call("POST", "/keys/rotate", None).expect(200);
    whoami(&member, &tokens(refresh(&member, &old, "")).access_token).expect(200);
    log_in(&member);
}

#[test]
fn password_change_needs_the_old_password_and_ends_other_logins() {
    let member = with_ann();
    let (here, there) = (log_in(&member).access_token, log_in(&member).access_token);
    let change = |user: &str, current: &str, new: &str| {
        let request = member.request("PUT", &format!("/users/{user}/password")).bearer(&here);
        request.send(Some(json!({ "current_password": current, "password": new })))
    };
    let new = "ann's second passphrase";
    change("admin", PASSWORD, new).expect(403);
    change("nobody", PASSWORD, new).expect(403);
    change("ann", "wrong", new).expect(403);
    change("ann", PASSWORD, "short").expect(422);
    change("ann", PASSWORD, new).expect(204);
    whoami(&member, &here).expect(200);
    whoami(&member, &there).expect(401);
    attempt(&member, "ann", PASSWORD, None).expect(401);
    attempt(&member, "ann", new, None).expect(200);
}

#[test]
fn totp_applies_once_confirmed_and_each_code_works_once() {
    let member = with_ann();
    let enrolment = member.call("POST", "/users/ann/totp", None).expect(200).json;
    let app = totp_rs::Totp::from_url(enrolment["uri"].as_str().unwrap()).unwrap();
    let code_in =
        |seconds: u64| app.generate(member.clock.timestamp().0 / 1000 + seconds).to_string();
    let confirm = |code: &str| member.call("PUT", "/users/ann/totp", Some(json!({ "code": code })));
    confirm("wrong").expect(409);
    log_in(&member);
    confirm(&code_in(0)).expect(204);
    member.call("POST", "/users/ann/totp", None).expect(409);
    assert_eq!(attempt(&member, "ann", PASSWORD, None).problem().code, "totp-required");
    attempt(&member, "ann", PASSWORD, Some(&code_in(3600))).expect(401);
    let next = code_in(30);
    attempt(&member, "ann", PASSWORD, Some(&next)).expect(200);
    attempt(&member, "ann", PASSWORD, Some(&next)).expect(401);
    member.call("POST", "/users/ann/totp/disable", None).expect(204);
    log_in(&member);
}

#[test]
fn disabling_own_totp_needs_the_password_or_an_unused_code() {
    let member = with_ann();
    let token = log_in(&member).access_token;
    // Returns the code that confirmed the seed, the next code, and one that is not valid yet.
    let enable = || {
        let enrolment = member.call("POST", "/users/ann/totp", None).expect(200).json;
        let app = totp_rs::Totp::from_url(enrolment["uri"].as_str().unwrap()).unwrap();
        let now_s = member.clock.timestamp().0 / 1000;
        let codes = [0, 30, 3600].map(|s| json!({ "code": app.generate(now_s + s).to_string() }));
        member.call("PUT", "/users/ann/totp", Some(codes[0].clone())).expect(204);
        codes
    };
    let disable = |body: Value| {
        member.request("POST", "/users/ann/totp/disable").bearer(&token).send(Some(body))
    };
    let [used, next, early] = enable();
    for proof in [json!({}), json!({ "password": "wrong" }), used, early] {
        disable(proof).expect(403);
    }
    assert_eq!(member.get("/users/ann").json["has_totp"], true);
    disable(next).expect(204);
    enable();
    disable(json!({ "password": PASSWORD })).expect(204);
    assert_eq!(member.get("/users/ann").json["has_totp"], false);

    let [.., early] = enable();
    eventually(|| (disable(early.clone()).status == 429).then_some(()));
}

#[test]
fn cookies_hide_the_tokens_and_work_only_from_the_same_origin() {
    let member = with_ann();
    let own = format!("https://{}", member.address);
    let body = json!({ "user": "ann", "password": PASSWORD, "cookie": true });
    let request = anonymous(&member, "POST", "/auth/login").header("origin", &own);
    let response = request.send(Some(body)).expect(200);
    assert!(response.json["access_token"].is_null() && response.json["refresh_token"].is_null());
    let mut jar = Vec::new();
    for value in response.headers.get_all("set-cookie") {
        let (pair, flags) = value.to_str().unwrap().split_once(';').unwrap();
        assert!(["HttpOnly", "Secure", "SameSite=Strict"].iter().all(|it| flags.contains(it)));
        jar.push(pair);
    }
    let browser = |method: &str, path: &str, origin: &str| {
        anonymous(&member, method, path).header("cookie", &jar.join("; ")).header("origin", origin)
    };
    browser("GET", "/vms", "").send(None).expect(200);
    for origin in ["", "https://127.0.0.1:1"] {
        browser("POST", "/auth/logout", origin).send(None).expect(403);
        browser("POST", "/auth/refresh", origin).send(None).expect(403);
        browser("GET", "/vms", origin).header("upgrade", "websocket").send(None).expect(403);
    }
    let refreshed = browser("POST", "/auth/refresh", &own).send(None).expect(200);
    assert!(refreshed.header("set-cookie").is_some() && refreshed.json["access_token"].is_null());
    let ended = browser("POST", "/auth/logout", &own).send(None).expect(204);
    assert!(ended.header("set-cookie").unwrap().contains("Max-Age=0"));
    browser("GET", "/vms", "").send(None).expect(401);
}

#[test]
fn api_token_cannot_escape_its_scope_or_expiry() {
    let member = TestMember::start();
    let brief = create_token(&member, json!({ "name": "brief", "ttl_ms": 1000 }));
    let daily = create_token(&member, json!({ "name": "daily", "ttl_ms": 86_400_000 }));
    let scoped = create_token(&member, json!({ "name": "read", "scope": { "role": "viewer" } }));
    member.request("GET", "/vms").bearer(&scoped).send(None).expect(200);
    member.request("GET", "/users").bearer(&scoped).send(None).expect(403);
    for token in [&daily, &scoped] {
        for (method, path, body) in [
            ("POST", "/api-tokens", json!({ "name": "unlimited" })),
            ("PUT", "/users/admin/password", json!({ "password": PASSWORD })),
        ] {
            member.request(method, path).bearer(token).send(Some(body)).expect(403);
        }
    }
    assert_eq!(member.post("/api-tokens", json!({ "name": "read" })).problem().code, "name-taken");
    eventually(|| (whoami(&member, &brief).status == 401).then_some(()));
    member.call("DELETE", "/api-tokens/daily", None).expect(204);
    whoami(&member, &daily).expect(401);
    let last = member.call("DELETE", "/api-tokens/initial", None).expect(409);
    assert!(last.problem().detail.contains("last admin"));
}

/// The requests whose results would outlast a stolen login of `ann`.
fn lasting_requests() -> Vec<(&'static str, &'static str, Value)> {
    let peer = json!({ "name": "west", "spec": { "projects": ["default"], "role": "viewer" } });
    vec![
        ("POST", "/api-tokens", json!({ "name": "script" })),
        ("POST", "/api-tokens", json!({ "name": "script", "user": "admin" })),
        ("POST", "/users", json!({ "name": "bob", "spec": {} })),
        ("PUT", "/users/admin/password", json!({ "password": PASSWORD })),
        ("POST", "/users/ann/totp", json!({})),
        ("POST", "/users/admin/totp/disable", json!({})),
        ("POST", "/tokens", json!({ "role": "host" })),
        ("POST", "/peer-tokens", peer),
        ("POST", "/site-credentials", json!({ "name": "shop", "spec": { "site": "default" } })),
    ]
}

#[test]
fn login_issues_credentials_only_after_the_password_is_repeated() {
    let member = with_ann();
    set_ann(&member, &json!({ "role": "admin" }));
    let (own, stolen) = (log_in(&member).access_token, log_in(&member).access_token);
    let send = |token: &str, method: &str, path: &str, body: Value| {
        member.request(method, path).bearer(token).send(Some(body))
    };
    send(&stolen, "POST", "/auth/confirm", json!({ "password": "a guess" })).expect(403);
    wait_for_denial(&member, "/auth/confirm");
    send(&own, "POST", "/auth/confirm", json!({ "password": PASSWORD })).expect(204);
    let exports = [
        ("POST", "/cluster/backup", json!({})),
        ("POST", "/repositories/vault/key", json!({})),
        ("PUT", "/cluster/recovery/key", json!({ "public_key": "age1" })),
    ];
    for (method, path, body) in lasting_requests().into_iter().chain(exports) {
        assert_eq!(send(&stolen, method, path, body).problem().code, "password-required", "{path}");
    }
    for (method, path, body) in lasting_requests() {
        let response = send(&own, method, path, body);
        assert!(response.status < 300, "{path}: {}", response.json);
    }
    let guess = || send(&stolen, "POST", "/auth/confirm", json!({ "password": "a guess" }));
    assert!((0..50).any(|_| guess().status == 429));
}

#[test]
fn nothing_that_an_expiring_token_issues_outlives_it() {
    let member = with_ann();
    let created = member.post("/api-tokens", json!({ "name": "brief", "ttl_ms": 600_000 })).json;
    let (token, expiry) = (created["token"].as_str().unwrap(), &created["expires_at"]);
    assert!(expiry.is_string());
    let send = |method: &str, path: &str, body: Value| {
        member.request(method, path).bearer(token).send(Some(body))
    };
    for (method, path, body) in lasting_requests() {
        let response = send(method, path, body);
        let issued = match path {
            "/users" => whoami(&member, response.json["token"].as_str().unwrap()).json,
            "/tokens" => response.expect(201).json["token"].take(),
            "/peer-tokens" => response.expect(201).json,
            _ => {
                response.expect(403);
                continue;
            }
        };
        assert_eq!(&issued["expires_at"], expiry, "{path}: {issued}");
    }
    send("POST", "/users", json!({ "name": "eve", "spec": {}, "password": PASSWORD })).expect(403);
    send("POST", "/api-tokens", json!({ "name": "x", "user": "ann", "ttl_ms": 1000 })).expect(201);
}

#[test]
fn join_tokens_and_site_credentials_do_not_outrank_their_issuer() {
    let member = TestMember::start();
    let rules = json!([{ "verbs": ["write"], "kinds": ["join-tokens"] }]);
    member.post("/roles", json!({ "name": "installer", "spec": { "rules": rules } })).expect(201);
    let token = member.cluster_user("ann", "installer");
    let post = |path: &str, body| member.request("POST", path).bearer(&token).send(Some(body));
    post("/tokens", json!({ "role": "host" })).expect(201);
    post("/tokens", json!({ "role": "member" })).expect(403);
    post("/site-credentials", json!({ "name": "shop", "spec": { "site": "default" } })).expect(403);
}

#[test]
fn users_see_and_revoke_only_their_own_credentials() {
    let member = with_ann();
    log_in(&member);
    create_token(&member, json!({ "name": "script", "user": "ann" }));
    let service = json!({ "name": "ci", "spec": { "kind": "service", "role": "operator" } });
    let ci = member.post("/users", service).expect(201).json;
    member.call("PUT", "/users/ci/password", Some(json!({ "password": PASSWORD }))).expect(409);
    let as_ci = |method: &str, path: &str| {
        member.request(method, path).bearer(ci["token"].as_str().unwrap())
    };
    as_ci("POST", "/api-tokens").send(Some(json!({ "name": "x", "user": "ann" }))).expect(403);
    for (list, own) in [("/logins", 0), ("/api-tokens", 1)] {
        assert_eq!(as_ci("GET", list).send(None).json["items"].as_array().unwrap().len(), own);
        for query in ["user=ann", "user=nobody", "all_users=true"] {
            as_ci("GET", &format!("{list}?{query}")).send(None).expect(403);
        }
        let anns = member.get(&format!("{list}?user=ann")).expect(200).json;
        let path = format!("{list}/{}", anns["items"][0]["id"].as_str().unwrap());
        as_ci("DELETE", &path).send(None).expect(404);
        member.call("DELETE", &path, None).expect(204);
    }
}

#[test]
fn event_stream_ends_when_access_is_revoked() {
    let member = with_ann();
    for change in [None, Some(json!({})), Some(json!({ "role": "viewer", "disabled": true }))] {
        set_ann(&member, &json!({ "role": "viewer" }));
        let token = log_in(&member).access_token;
        let request = member.request("GET", "/events").header("accept", "text/event-stream");
        let mut stream = request.bearer(&token).open(Vec::new());
        assert_eq!(stream.status(), 200);
        match change {
            Some(spec) => set_ann(&member, &spec),
            None => {
                _ = member.request("POST", "/auth/logout").bearer(&token).send(None).expect(204);
            }
        }
        let later = format!("later-{}", member.state().applied());
        member.host(&later);
        let events = stream.body_mut().read_to_string().expect("the stream ends in time");
        assert!(!events.contains(&later), "{events}");
    }
}
