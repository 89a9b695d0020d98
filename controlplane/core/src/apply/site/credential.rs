//! Rules for creating site credentials.

use novacron_protocol::limits::CREDENTIALS_PER_SITE_MAX;

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::ApplyResult;
use crate::rejection::check_limit;
use crate::resources::site_credential::{SiteCredential, SiteCredentialSpec};
use crate::store::Manifest;

impl Lifecycle for SiteCredentialSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let site = &new.spec.site;
        tx.require_site(site)?;
        let count = tx.site_credentials(site.as_str()).len();
        check_limit(count, CREDENTIALS_PER_SITE_MAX, format_args!("credentials of site {site}"))?;
        tx.create(new, format!("credential {} created for site {site}", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &SiteCredential, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }
}
