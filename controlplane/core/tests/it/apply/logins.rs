//! Tests of the rules for logins, API tokens and signing keys.

use novacron_controlplane_core::command::{
    ClusterCommand, LoginCommand, LoginProof, Manifest, NewLogin, NewUser,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::federation::peer::{PeerClusterSpec, PeerTokenSpec};
use novacron_controlplane_core::resources::identity::access::Credential;
use novacron_controlplane_core::resources::identity::api_token::ApiTokenSpec;
use novacron_controlplane_core::resources::identity::login::{
    ACCESS_TOKEN_TTL, AccessTokenKey, CONFIRMATION_TTL, EXTERNAL_LOGIN_TTL, LOGIN_CODE_TTL,
    LoginSpec, PASSWORD_LOGIN_TTL, RefreshDigests,
};
use novacron_controlplane_core::resources::user::UserSpec;
use novacron_controlplane_core::state::credentials::CredentialError;
use novacron_controlplane_core::{Actor, Command, Envelope, RejectionCode};
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::LOGINS_PER_USER_MAX;
use novacron_protocol::{Digest, Millis, ObjectId, UserId};

use crate::fixture::{Fixture, SECRET, code, id, name, new_token, redemption};

const FIRST: RefreshDigests =
    RefreshDigests { family: Digest([1; 32]), single_use: Digest([2; 32]) };
const PASSWORD: LoginProof = LoginProof::Password { revision: 0, totp_step: None };

fn admin() -> UserId {
    UserId::from_uuid(id(8))
}

fn object(n: u128) -> ObjectId {
    ObjectId::from_uuid(id(n))
}

fn sealed() -> Sealed {
    Sealed { key: 1, bytes: vec![7; 48] }
}

fn start(lab: &mut Fixture, n: u128, user: UserId, proof: LoginProof) -> ApplyResult {
    let new = NewLogin { id: object(n), user, proof, address: None, refresh: FIRST };
    lab.apply(LoginCommand::Start(Box::new(new)))
}

fn refresh(presented: RefreshDigests, attempt: Option<u8>) -> Command {
    let attempt = attempt.map(|byte| Digest([byte; 32]));
    LoginCommand::Refresh { login: object(1), presented, next: Digest([3; 32]), attempt }.into()
}

fn is_active(lab: &Fixture, n: u128) -> bool {
    lab.state.principal(Credential::Login(object(n)), lab.clock()).is_ok()
}

#[test]
fn only_an_authentic_reused_refresh_token_ends_the_login() {
    for (first, second, is_retry) in
        [(None, None, false), (Some(1), Some(2), false), (Some(1), Some(1), true)]
    {
        let mut lab = Fixture::new();
        start(&mut lab, 1, admin(), PASSWORD).unwrap();
        let forged = RefreshDigests { family: Digest([9; 32]), single_use: Digest([9; 32]) };
        assert_eq!(code(lab.apply(refresh(forged, None))), RejectionCode::NotFound);
        lab.apply(refresh(FIRST, first)).unwrap();
        assert_eq!(lab.apply(refresh(FIRST, second)).is_ok(), is_retry);
        assert_eq!(is_active(&lab, 1), is_retry);
    }
}

#[test]
fn expired_login_cannot_be_refreshed_and_is_pruned() {
    let mut lab = Fixture::new();
    start(&mut lab, 1, admin(), PASSWORD).unwrap();
    let end = lab.clock() + PASSWORD_LOGIN_TTL;
    assert_eq!(
        lab.state.principal(Credential::Login(object(1)), end),
        Err(CredentialError::Expired)
    );
    assert!(lab.apply_envelope(Envelope::system(end, refresh(FIRST, None))).is_err());
    start(&mut lab, 2, admin(), PASSWORD).unwrap();
    assert_eq!(lab.state.logins_of(admin()).count(), 1);
}

#[test]
fn login_beyond_the_limit_ends_the_least_recently_refreshed() {
    let mut lab = Fixture::new();
    for n in 1..=LOGINS_PER_USER_MAX as u128 {
        start(&mut lab, n, admin(), PASSWORD).unwrap();
    }
    lab.apply_envelope(Envelope::system(lab.clock() + Millis(1), refresh(FIRST, None))).unwrap();
    start(&mut lab, 99, admin(), PASSWORD).unwrap();
    assert_eq!([1, 2, 3, 99].map(|n| is_active(&lab, n)), [true, false, true, true]);
}

#[test]
fn login_verified_before_a_password_change_is_rejected() {
    let (mut lab, user) = (Fixture::new(), admin());
    lab.apply(LoginCommand::SetPassword { user, revision: 0, hash: sealed(), keep: None }).unwrap();
    assert_eq!(code(start(&mut lab, 1, user, PASSWORD)), RejectionCode::Conflict);
    start(&mut lab, 1, user, LoginProof::Password { revision: 1, totp_step: None }).unwrap();
}

#[test]
fn oidc_user_is_matched_by_subject_and_never_by_name() {
    let mut lab = Fixture::new();
    for (n, claimed, group) in [(1, "admin", "oidc:old"), (2, "renamed", "oidc:new")] {
        let (issuer, subject) = ("https://id.example".to_owned(), "42".to_owned());
        let proof = LoginProof::Oidc {
            issuer,
            subject,
            name: name(claimed),
            groups: vec![group.to_owned()],
        };
        start(&mut lab, n, UserId::from_uuid(id(100 + n)), proof).unwrap();
    }
    assert_eq!(lab.state.users().count(), 2);
    let first = lab.state.principal(Credential::Login(object(1)), lab.clock()).unwrap();
    assert!(first.user != admin() && first.name.as_str().starts_with("admin-"), "{first:?}");
    assert_eq!(first.groups, ["oidc:new"]);
    assert_eq!(first.expires_at, Some(lab.clock() + EXTERNAL_LOGIN_TTL));

    let (user, scope) = (first.user, TokenScope::default());
    let token = ApiTokenSpec { user, name: name("t"), secret: SECRET, scope, expires_at: None };
    let password = LoginCommand::SetPassword { user, revision: 0, hash: sealed(), keep: None };
    for command in [Command::create(Manifest::unnamed(object(5), token)), password.into()] {
        assert_eq!(code(lab.apply(command)), RejectionCode::Conflict);
    }
}

#[test]
fn replaced_signing_key_verifies_for_one_token_lifetime() {
    let mut lab = Fixture::new();
    let key = |n| AccessTokenKey { id: object(n), public: [0; 32], private: sealed() };
    lab.apply(LoginCommand::CreateKey(key(1))).unwrap();
    lab.apply(LoginCommand::CreateKey(key(2))).unwrap();
    lab.apply(LoginCommand::RotateKey { key: key(3), immediate: false }).unwrap();
    let keys = lab.state.access_token_keys();
    let accepted = |at| [1, 2, 3].map(|n| keys.public(object(n), at).is_some());
    assert_eq!(accepted(lab.clock()), [true, false, true]);
    assert_eq!(accepted(lab.clock() + ACCESS_TOKEN_TTL), [false, false, true]);
}

#[test]
fn recovery_replaces_all_credentials_of_the_admin() {
    let mut lab = Fixture::new();
    start(&mut lab, 1, admin(), PASSWORD).unwrap();
    let new = NewUser { id: UserId::from_uuid(id(70)), name: name("admin"), secret: SECRET };
    lab.apply(LoginCommand::RecoverAdmin(new)).unwrap();
    assert_eq!(lab.state.logins_of(admin()).count() + lab.state.api_tokens_of(admin()).count(), 0);
    let principal = lab.state.principal(Credential::ApiToken(object(70)), lab.clock()).unwrap();
    assert_eq!(principal.name, name("admin"));
}

#[test]
fn login_codes_expire_work_once_and_displace_only_each_other() {
    let mut lab = Fixture::new();
    start(&mut lab, 1, admin(), PASSWORD).unwrap();
    let parent = Credential::Login(object(1));
    for n in 100..150 {
        lab.apply(LoginCommand::CreateCode { login: object(n), parent, code: FIRST }).unwrap();
    }
    assert!(is_active(&lab, 1) && !is_active(&lab, 100) && is_active(&lab, 148));
    let redeem = |n| LoginCommand::RedeemCode {
        login: object(n),
        code: FIRST,
        refresh: FIRST,
        address: None,
    };
    lab.apply(redeem(149)).unwrap();
    assert!(lab.apply(redeem(149)).is_err());
    let late = lab.clock() + LOGIN_CODE_TTL;
    assert!(lab.apply_envelope(Envelope::system(late, redeem(148).into())).is_err());
    assert!(lab.state.principal(Credential::Login(object(149)), late).is_ok());
}

fn is_confirmed(lab: &Fixture, n: u128, after: Millis) -> bool {
    let login = lab.state.store::<LoginSpec>().require(object(n)).unwrap();
    login.status.is_confirmed(lab.clock() + after)
}

#[test]
fn confirmation_expires_survives_a_refresh_and_is_not_gained_by_a_code() {
    let mut lab = Fixture::new();
    start(&mut lab, 1, admin(), PASSWORD).unwrap();
    let code_of = |n, parent| LoginCommand::CreateCode { login: object(n), parent, code: FIRST };
    lab.apply(code_of(2, Credential::Login(object(1)))).unwrap();
    lab.apply(code_of(3, Credential::ApiToken(object(8)))).unwrap();
    let confirm = |revision| LoginCommand::Confirm { login: object(1), revision };
    assert_eq!(code(lab.apply(confirm(1))), RejectionCode::Conflict);
    assert_eq!([1, 2, 3].map(|n| is_confirmed(&lab, n, Millis(0))), [false, false, true]);

    lab.apply(confirm(0)).unwrap();
    lab.apply(refresh(FIRST, None)).unwrap();
    lab.apply(code_of(4, Credential::Login(object(1)))).unwrap();
    assert_eq!([1, 2, 4].map(|n| is_confirmed(&lab, n, Millis(0))), [true, false, true]);
    assert_eq!([1, 3, 4].map(|n| is_confirmed(&lab, n, CONFIRMATION_TTL)), [false; 3]);
}

#[test]
fn oidc_login_is_confirmed_only_at_its_start() {
    let mut lab = Fixture::new();
    let (issuer, subject) = ("https://id.example".to_owned(), "42".to_owned());
    let proof = LoginProof::Oidc { issuer, subject, name: name("ann"), groups: Vec::new() };
    start(&mut lab, 1, UserId::from_uuid(id(100)), proof).unwrap();
    assert!(is_confirmed(&lab, 1, Millis(0)) && !is_confirmed(&lab, 1, CONFIRMATION_TTL));
    let confirm = LoginCommand::Confirm { login: object(1), revision: 0 };
    assert_eq!(code(lab.apply(confirm)), RejectionCode::Conflict);
}

#[test]
fn join_and_peer_tokens_end_when_their_issuer_is_disabled_or_deleted() {
    let ann = Manifest::new(UserId::from_uuid(id(40)), name("ann"), UserSpec::local(None));
    let mut disabled = ann.clone();
    disabled.spec.disabled = true;
    for removal in [Command::update(disabled, None), Command::delete::<UserSpec>(ann.id, None)] {
        let mut lab = Fixture::new();
        lab.apply(Command::create(ann.clone())).unwrap();
        let (hers, other) = (new_token(41, lab.now), new_token(42, lab.now));
        let (actor, issue) =
            (Actor::User { id: ann.id, name: name("ann") }, Command::create(hers.clone()));
        lab.apply_envelope(Envelope::from_actor(lab.clock(), actor.clone(), issue)).unwrap();
        lab.apply(Command::create(other.clone())).unwrap();
        let grant = PeerClusterSpec {
            projects: [name("default")].into(),
            role: name("viewer"),
            accept_migrations: false,
        };
        let spec = PeerTokenSpec { grant, secret: SECRET, expires_at: hers.spec.expires_at };
        let issue = Command::create(Manifest::new(hers.id, name("west"), spec));
        lab.apply_envelope(Envelope::from_actor(lab.clock(), actor, issue)).unwrap();
        lab.apply(removal).unwrap();
        assert!(lab.state.store::<PeerTokenSpec>().get(hers.id).is_none());
        assert!(lab.apply(ClusterCommand::Redeem(redemption(hers.id, 1))).is_err());
        lab.apply(ClusterCommand::Redeem(redemption(other.id, 1))).unwrap();
    }
}
