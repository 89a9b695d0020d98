//! Looks up the credentials of a site.

use novacron_protocol::site::credential::DesiredCredential;

use super::State;
use crate::resources::site_credential::SiteCredential;

impl State {
    /// The credentials of `site` as its hosts get them, in id order.
    pub(crate) fn site_credentials(&self, site: &str) -> Vec<DesiredCredential> {
        let desired = |credential: &SiteCredential| DesiredCredential {
            name: credential.meta.name.clone(),
            digest: credential.spec.secret,
        };
        let key = site.to_owned();
        self.resources.site_credentials.with_key(&key).map(desired).collect()
    }
}
