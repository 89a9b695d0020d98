//! Names and groups of the users whom an OIDC provider or an LDAP directory authenticates.

use novacron_protocol::Name;
use novacron_protocol::limits::EXTERNAL_GROUPS_BYTES_MAX;
use novacron_protocol::types::name::NAME_LEN_MAX;

/// The reason why a user's groups do not allow a login. It continues a sentence about the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupRefusal {
    #[error("is in none of the allowed groups")]
    NotAllowed,
    #[error("has too many groups; select some with `{0}.allowed_groups`")]
    TooMany(&'static str),
}

/// Keeps the `allowed` groups, or all if that is empty, and returns them sorted as `SOURCE:NAME`.
pub(crate) fn select_groups(
    source: &'static str,
    mut groups: Vec<&str>,
    allowed: &[String],
) -> Result<Vec<String>, GroupRefusal> {
    if !allowed.is_empty() {
        groups.retain(|group| allowed.iter().any(|allowed| allowed == group));
        if groups.is_empty() {
            return Err(GroupRefusal::NotAllowed);
        }
    }
    groups.sort_unstable();
    groups.dedup();
    let groups: Vec<String> = groups.iter().map(|group| format!("{source}:{group}")).collect();
    if groups.iter().map(String::len).sum::<usize>() > EXTERNAL_GROUPS_BYTES_MAX {
        return Err(GroupRefusal::TooMany(source));
    }
    Ok(groups)
}

/// Converts text to a name, such as `Ann@example.com` to `ann-example-com`.
pub(crate) fn to_name(text: &str) -> Option<Name> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut name = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    name.truncate(NAME_LEN_MAX);
    name.trim_end_matches('-').parse().ok()
}
