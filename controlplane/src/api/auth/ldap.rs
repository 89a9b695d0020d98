//! LDAP client (RFC 4511): finds a user's entry, checks their password with a simple bind, and
//! lists their groups. Every connection uses TLS.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, Scope, SearchEntry, ldap_escape};
use novacron_api::ProblemCode;
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use crate::api::http::ApiError;
use crate::config::LdapConfig;
use crate::outbound::{OutboundError, trusted_roots};

/// Timeout of a connection, and of each operation. Clients must outwait a few silent servers.
const TIMEOUT: Duration = Duration::from_secs(4);
const CONNECTIONS_MAX: usize = 32;
/// Maximum length of an entry's id in bytes.
const ID_LEN_MAX: usize = 128;
/// The result codes `busy` and `unavailable` (RFC 4511 appendix A).
const TRANSIENT_RESULTS: [u32; 2] = [51, 52];

/// Failure to set up the LDAP client or to use the directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("cannot read the LDAP bind password from {}: {cause}", path.display())]
    PasswordFile { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    CaFile(#[from] OutboundError),
    #[error("cannot set up TLS for LDAP: {0}")]
    Tls(#[from] rustls::Error),
    #[error("{CONNECTIONS_MAX} logins are in progress")]
    Busy,
    #[error("no server can be used")]
    Unreachable,
    #[error("cannot {action}: {cause}")]
    Operation { action: &'static str, cause: Box<ldap3::LdapError> },
    #[error("entry {dn} has no usable attribute of `ldap.{key}`")]
    MissingAttribute { dn: String, key: &'static str },
}

impl From<DirectoryError> for ApiError {
    fn from(error: DirectoryError) -> Self {
        // The caller may not be authenticated, so the cause goes only to the log.
        tracing::warn!(%error, "cannot use the LDAP directory");
        Self::new(ProblemCode::NotReady, "cannot check the password: the directory is unavailable")
            .hint("the member's log has the cause; local users and API tokens still work")
    }
}

/// Client of the configured directory.
#[derive(derive_more::Debug)]
pub struct Directory {
    config: LdapConfig,
    #[debug(skip)]
    bind_password: String,
    tls: Arc<ClientConfig>,
    connections: Semaphore,
}

/// The entry of a user.
#[derive(Debug)]
pub(crate) struct DirectoryEntry {
    pub(crate) dn: String,
    /// A filter that matches the entry's permanent id, and so finds it after a rename.
    pub(crate) subject: String,
    pub(crate) user_name: String,
}

/// A connection that is bound as the search account between calls.
pub(crate) struct DirectorySession<'a> {
    directory: &'a Directory,
    ldap: Ldap,
    _driver: AbortOnDropHandle<ldap3::result::Result<()>>,
    _permit: SemaphorePermit<'a>,
}

impl Directory {
    /// Creates the client without contacting a server, so a member can start while all are down.
    ///
    /// # Errors
    /// If the password file or the CA file cannot be read.
    pub fn new(config: LdapConfig) -> Result<Arc<Self>, DirectoryError> {
        let password = config.bind_password_file.clone().map(|path| {
            std::fs::read_to_string(&path)
                .map_err(|cause| DirectoryError::PasswordFile { path, cause })
        });
        let password = password.transpose()?.unwrap_or_default();
        let (trusted, mut roots) =
            (trusted_roots(config.ca_file.as_deref())?, RootCertStore::empty());
        roots.add_parsable_certificates(trusted.iter().map(|it| it.der().into()));
        let tls = ClientConfig::builder_with_provider(novacron_http::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Arc::new(Self {
            config,
            bind_password: password.trim_end_matches(['\r', '\n']).to_owned(),
            tls: Arc::new(tls),
            connections: Semaphore::new(CONNECTIONS_MAX),
        }))
    }

    pub(crate) fn allowed_groups(&self) -> &[String] {
        &self.config.allowed_groups
    }

    /// Connects to the first server that accepts the search account.
    pub(crate) async fn connect(&self) -> Result<DirectorySession<'_>, DirectoryError> {
        for url in &self.config.urls {
            let permit = self.connections.try_acquire().map_err(|_| DirectoryError::Busy)?;
            match Box::pin(self.connect_to(url, permit)).await {
                Ok(session) => return Ok(session),
                Err(error) => tracing::warn!(%url, %error, "cannot use an LDAP server"),
            }
        }
        Err(DirectoryError::Unreachable)
    }

    async fn connect_to<'a>(
        &'a self,
        url: &str,
        permit: SemaphorePermit<'a>,
    ) -> Result<DirectorySession<'a>, DirectoryError> {
        let settings = LdapConnSettings::new()
            .set_conn_timeout(TIMEOUT)
            .set_config(Arc::clone(&self.tls))
            .set_starttls(true);
        let (connection, ldap) =
            LdapConnAsync::with_settings(settings, url).await.map_err(failed("connect"))?;
        let driver = AbortOnDropHandle::new(tokio::spawn(connection.drive()));
        let mut session =
            DirectorySession { directory: self, ldap, _driver: driver, _permit: permit };
        session.bind_search_account().await?;
        Ok(session)
    }
}

impl DirectorySession<'_> {
    /// Finds the entry of the name that a user has typed. An ambiguous name finds none.
    pub(crate) async fn find_user(
        &mut self,
        name: &str,
    ) -> Result<Option<DirectoryEntry>, DirectoryError> {
        self.find(&fill(&self.directory.config.user_filter, name, "")).await
    }

    /// Finds the only user that matches `filter`.
    pub(crate) async fn find(
        &mut self,
        filter: &str,
    ) -> Result<Option<DirectoryEntry>, DirectoryError> {
        let LdapConfig { base_dn, id_attributes, name_attributes, .. } = &self.directory.config;
        let attributes = [id_attributes.as_slice(), name_attributes].concat();
        let found = self.search(base_dn, filter, &attributes).await?;
        let [entry] = found.as_slice() else { return Ok(None) };
        let missing = |key| DirectoryError::MissingAttribute { dn: entry.dn.clone(), key };
        let (attribute, id) = id_attributes
            .iter()
            .find_map(|it| Some((it, first_value(entry, it)?)))
            .filter(|(_, id)| (1..=ID_LEN_MAX).contains(&id.len()))
            .ok_or_else(|| missing("id_attributes"))?;
        let name = name_attributes
            .iter()
            .find_map(|it| str::from_utf8(first_value(entry, it)?).ok())
            .ok_or_else(|| missing("name_attributes"))?;
        let mut subject = format!("({}=", attribute.to_ascii_lowercase());
        for byte in id {
            // Active Directory's ids are binary, which `ldap_escape` does not take.
            let _ = write!(subject, "\\{byte:02x}");
        }
        Ok(Some(DirectoryEntry {
            dn: entry.dn.clone(),
            subject: subject + ")",
            user_name: name.to_owned(),
        }))
    }

    /// Whether the directory lets `entry` log in with `password` now.
    pub(crate) async fn accepts(
        &mut self,
        entry: &DirectoryEntry,
        password: &str,
    ) -> Result<bool, DirectoryError> {
        // A server may report success for an empty password (RFC 4513 section 5.1.2).
        if password.is_empty() {
            return Ok(false);
        }
        let bound = self.ldap.with_timeout(TIMEOUT).simple_bind(&entry.dn, password).await;
        let result = bound.map_err(failed("bind as the user"))?;
        if TRANSIENT_RESULTS.contains(&result.rc) {
            return Err(failed("bind as the user")(result.into()));
        }
        self.bind_search_account().await?;
        Ok(result.rc == 0)
    }

    /// Lists the common names of the groups of `entry`.
    pub(crate) async fn groups(
        &mut self,
        entry: &DirectoryEntry,
    ) -> Result<Vec<String>, DirectoryError> {
        let config = &self.directory.config;
        let base = config.group_base_dn.as_ref().unwrap_or(&config.base_dn);
        let filter = fill(&config.group_filter, &entry.user_name, &entry.dn);
        let groups = self.search(base, &filter, &["cn".to_owned()]).await?;
        let names = groups.iter().filter_map(|it| str::from_utf8(first_value(it, "cn")?).ok());
        Ok(names.map(str::to_owned).collect())
    }

    async fn bind_search_account(&mut self) -> Result<(), DirectoryError> {
        let Directory { config, bind_password, .. } = self.directory;
        let dn = config.bind_dn.as_deref().unwrap_or_default();
        let bound = self.ldap.with_timeout(TIMEOUT).simple_bind(dn, bind_password).await;
        bound
            .and_then(ldap3::LdapResult::success)
            .map(drop)
            .map_err(failed("bind as `ldap.bind_dn`"))
    }

    async fn search(
        &mut self,
        base: &str,
        filter: &str,
        attributes: &[String],
    ) -> Result<Vec<SearchEntry>, DirectoryError> {
        let search = self.ldap.with_timeout(TIMEOUT).search(
            base,
            Scope::Subtree,
            filter,
            attributes.to_vec(),
        );
        let (entries, _) = Box::pin(search)
            .await
            .and_then(ldap3::SearchResult::success)
            .map_err(failed("search"))?;
        Ok(entries.into_iter().map(SearchEntry::construct).collect())
    }
}

fn failed(action: &'static str) -> impl FnOnce(ldap3::LdapError) -> DirectoryError {
    move |cause| DirectoryError::Operation { action, cause: Box::new(cause) }
}

/// Replaces `{user}` and `{dn}` in `template`, and not in the values themselves.
fn fill(template: &str, user: &str, dn: &str) -> String {
    let parts = template.split("{dn}").map(|part| part.replace("{user}", &ldap_escape(user)));
    parts.collect::<Vec<_>>().join(&ldap_escape(dn))
}

/// Returns the first value of an attribute. The library counts any valid UTF-8 as text, even in a GUID.
fn first_value<'a>(entry: &'a SearchEntry, attribute: &str) -> Option<&'a [u8]> {
    let texts = entry.attrs.iter().map(|(name, all)| (name, all.first().map(String::as_bytes)));
    let binary = entry.bin_attrs.iter().map(|(name, all)| (name, all.first().map(Vec::as_slice)));
    texts.chain(binary).find(|(name, _)| name.eq_ignore_ascii_case(attribute))?.1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_cannot_change_a_filter() {
        let filter = fill("(|(member={dn})(memberUid={user}))", "*{dn}", "cn=Lee\\, A ({user})");
        assert_eq!(filter, r"(|(member=cn=Lee\5c, A \28{user}\29)(memberUid=\2a{dn}))");
    }
}
