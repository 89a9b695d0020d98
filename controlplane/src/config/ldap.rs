//! The `[ldap]` section of a member's configuration.

use std::path::PathBuf;

use serde::Deserialize;
use ureq::http::Uri;

/// Logins with the passwords of an LDAP directory. The defaults suit OpenLDAP and Active Directory.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LdapConfig {
    /// The servers, in the order in which they are tried. `ldap://` uses StartTLS.
    pub urls: Vec<String>,
    /// PEM file with the CAs to trust for the servers, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// The account that searches for users and groups. Absent for an anonymous search.
    pub bind_dn: Option<String>,
    pub bind_password_file: Option<PathBuf>,
    /// The subtree that contains the users.
    pub base_dn: String,
    /// Finds the entry of the name `{user}`.
    pub user_filter: String,
    /// The first of these that an entry has is its permanent id.
    pub id_attributes: Vec<String>,
    /// The first of these that an entry has is its user name.
    pub name_attributes: Vec<String>,
    /// The subtree that contains the groups. Defaults to `base_dn`.
    pub group_base_dn: Option<String>,
    /// Finds the groups of the entry `{dn}`, whose user name is `{user}`.
    pub group_filter: String,
    /// If not empty, only users in these groups may log in, and their other groups are ignored.
    pub allowed_groups: Vec<String>,
}

impl Default for LdapConfig {
    fn default() -> Self {
        Self {
            urls: Vec::new(),
            ca_file: None,
            bind_dn: None,
            bind_password_file: None,
            base_dn: String::new(),
            user_filter: "(&(objectClass=person)(|(uid={user})(sAMAccountName={user})(userPrincipalName={user})))".into(),
            id_attributes: vec!["entryUUID".into(), "objectGUID".into()],
            name_attributes: vec!["sAMAccountName".into(), "uid".into()],
            group_base_dn: None,
            group_filter: "(|(member={dn})(uniqueMember={dn})(memberUid={user}))".into(),
            allowed_groups: Vec::new(),
        }
    }
}

impl LdapConfig {
    /// Returns the first invalid key and its error message.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let is_url = |url: &String| {
            url.parse().is_ok_and(|uri: Uri| {
                // ldap3 0.12 cannot verify the certificate of an IPv6 address.
                matches!(uri.scheme_str(), Some("ldap" | "ldaps"))
                    && uri.host().is_some_and(|host| !host.is_empty() && !host.starts_with('['))
            })
        };
        let names_user = |filter: &str| filter.contains("{user}");
        let is_filter = |filter: &str| ldap3::parse_filter(filter).is_ok();
        let checks = [
            (
                !self.urls.is_empty() && self.urls.iter().all(is_url),
                "ldap.urls",
                "must list ldaps:// or ldap:// URLs with a DNS name or an IPv4 address",
            ),
            (!self.base_dn.is_empty(), "ldap.base_dn", "is required"),
            (
                self.bind_dn.is_some() == self.bind_password_file.is_some(),
                "ldap.bind_dn",
                "must be set together with `bind_password_file`",
            ),
            (
                is_filter(&self.user_filter) && names_user(&self.user_filter),
                "ldap.user_filter",
                "must be an LDAP filter that contains {user}",
            ),
            (
                // A filter that names no user would put everyone into every group.
                is_filter(&self.group_filter)
                    && (names_user(&self.group_filter) || self.group_filter.contains("{dn}")),
                "ldap.group_filter",
                "must be an LDAP filter that contains {dn} or {user}",
            ),
            (!self.id_attributes.is_empty(), "ldap.id_attributes", "must not be empty"),
            (!self.name_attributes.is_empty(), "ldap.name_attributes", "must not be empty"),
        ];
        checks.into_iter().find(|check| !check.0).map_or(Ok(()), |(_, key, why)| Err((key, why)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_invalid_key_is_named() {
        let valid = json!({ "urls": ["ldaps://dc.example.com"], "base_dn": "dc=example,dc=com" });
        let check = |value| serde_json::from_value::<LdapConfig>(value).unwrap().check();
        check(valid.clone()).unwrap();
        for (key, value) in [
            ("urls", json!([])),
            ("urls", json!(["https://dc.example.com"])),
            ("urls", json!(["ldaps://[2001:db8::1]"])),
            ("base_dn", json!("")),
            ("bind_dn", json!("cn=reader")),
            ("user_filter", json!("(uid=ann)")),
            ("user_filter", json!("(uid={user}")),
            ("group_filter", json!("(objectClass=group)")),
            ("id_attributes", json!([])),
        ] {
            let mut config = valid.clone();
            config[key] = value;
            assert_eq!(check(config).unwrap_err().0, format!("ldap.{key}"));
        }
    }
}
