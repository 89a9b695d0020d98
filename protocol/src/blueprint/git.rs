//! Git sources: branches whose manifests the cluster applies.

use serde::{Deserialize, Serialize};

use crate::identity::project::DEFAULT_PROJECT;
use crate::{Bounded as _, Name, SpecError};

/// The first line of an OpenPGP public key in ASCII armour (RFC 9580 section 6.2).
pub const PGP_KEY_HEADER: &str = "-----BEGIN PGP PUBLIC KEY BLOCK-----";

/// The settings of a Git source. An omitted field takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GitSourceSpec {
    /// `https://HOST/PATH`, `ssh://USER@HOST/PATH` or `USER@HOST:PATH`. `git://` and `http://` need
    /// `signers`.
    pub url: String,
    pub branch: String,
    /// The directory of the manifests. Empty is the whole repository.
    pub path: String,
    /// Time between two fetches, in seconds.
    pub interval_s: u32,
    /// The project of the resources, and of `secret`.
    pub project: Name,
    /// The user with whose permissions the cluster applies the manifests. The default is the creator.
    pub user: Option<Name>,
    /// The secret with an SSH private key, or with `USER:TOKEN` for HTTPS.
    pub secret: Option<Name>,
    /// The server's SSH host keys, as `ssh-keyscan` prints them.
    pub known_hosts: String,
    /// PEM certificates that HTTPS trusts instead of the system's.
    pub ca_certificates: String,
    /// SSH or armoured OpenPGP public keys. If there are any, one must have signed the latest commit.
    pub signers: Vec<String>,
    /// Whether the cluster has stopped following the branch.
    pub paused: bool,
}

/// How a repository is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitTransport {
    Https,
    Ssh,
    /// Neither encrypted nor authenticated.
    Plain,
}

impl Default for GitSourceSpec {
    fn default() -> Self {
        Self {
            url: String::new(),
            branch: "main".to_owned(),
            path: String::new(),
            interval_s: 60,
            project: DEFAULT_PROJECT.parse().expect("the default project has a valid name"),
            user: None,
            secret: None,
            known_hosts: String::new(),
            ca_certificates: String::new(),
            signers: Vec::new(),
            paused: false,
        }
    }
}

impl GitSourceSpec {
    /// `None` for a URL that is not supported, such as a local path.
    pub fn transport(&self) -> Option<GitTransport> {
        let url = self.url.as_str();
        match url.split_once("://") {
            _ if !url.starts_with(|c: char| c.is_ascii_alphanumeric()) => None,
            Some(("https", _)) => Some(GitTransport::Https),
            Some(("ssh", _)) => Some(GitTransport::Ssh),
            Some(("git" | "http", _)) => Some(GitTransport::Plain),
            Some(_) => None,
            None => {
                let (login, _) = url.split_once(':')?;
                (login.contains('@') && !login.contains('/')).then_some(GitTransport::Ssh)
            }
        }
    }

    /// Lists the invalid fields.
    pub fn errors(&self) -> Vec<SpecError> {
        use GitTransport::{Plain, Ssh};
        let transport = self.transport();
        let authority = self.url.split_once("://").and_then(|(_, rest)| rest.split('/').next());
        let login = authority.and_then(|it| Some(it.rsplit_once('@')?.0));
        let has_password = login.is_some_and(|it| transport != Some(Ssh) || it.contains(':'));
        let is_plain_path = |text: &str| {
            text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./+".contains(c))
                && !text.starts_with(['-', '/', '+'])
                && !text.contains("..")
        };
        let is_key = |key: &String| {
            key.starts_with(PGP_KEY_HEADER)
                || (["ssh-", "ecdsa-", "sk-"].iter().any(|it| key.starts_with(it))
                    && key.trim_end().lines().count() == 1)
        };
        let (is_ssh, is_plain) = (transport == Some(Ssh), transport == Some(Plain));
        let conflicts = [
            (transport.is_none(), "url", "must be an HTTPS or SSH URL"),
            (has_password, "url", "must not hold credentials; put them in a secret"),
            (!is_plain_path(&self.branch), "branch", "must be the name of a branch"),
            (!is_plain_path(&self.path), "path", "must be a directory in the repository"),
            (is_plain && self.signers.is_empty(), "signers", "are needed without HTTPS or SSH"),
            (is_plain && self.secret.is_some(), "secret", "would be sent unencrypted"),
            (is_ssh && self.secret.is_none(), "secret", "must name the secret with the SSH key"),
            (
                is_ssh && self.known_hosts.is_empty(),
                "known_hosts",
                "must hold the server's keys, from `ssh-keyscan HOST`",
            ),
            (!self.signers.iter().all(is_key), "signers", "must be SSH or OpenPGP public keys"),
        ];
        let conflicts = conflicts.into_iter().filter(|it| it.0);
        let mut errors = self.breaches();
        errors.extend(conflicts.map(|(_, field, message)| SpecError::new(field, message)));
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_must_be_remote_authenticated_and_without_credentials() {
        let fields = |url: &str| {
            let spec = GitSourceSpec { url: url.to_owned(), ..GitSourceSpec::default() };
            Vec::from_iter(spec.errors().into_iter().map(|error| error.field)).join(" ")
        };
        assert_eq!(fields("https://git.example.com/it/shops.git"), "");
        assert_eq!(fields("git@git.example.com:it/shops.git"), "secret known_hosts");
        assert_eq!(fields("ssh://git@git.example.com:2222/shops"), "secret known_hosts");
        assert_eq!(fields("git://git.example.com/shops"), "signers");
        for url in ["/srv/shops", "file:///srv/shops", "https://ann:token@git.example.com/shops"] {
            assert_eq!(fields(url), "url", "{url}");
        }
    }
}
