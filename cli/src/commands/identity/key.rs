//! `novacron key`: lists and rotates data keys.

use clap::Subcommand;
use novacron_api::identity::secret::KeyringView;
use novacron_client::JsonResponse;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum KeyCommand {
    /// List the data keys and how many values each encrypts
    List,
    /// Create a data key and encrypt all values with it, without affecting any VM
    ///
    /// The rotation continues in the background. It is complete when `key list` shows one key.
    Rotate {
        /// Also replace the root key, in the key files or in Vault
        #[arg(long)]
        root: bool,
    },
}

pub(crate) fn run(invocation: &Invocation, command: KeyCommand) -> CliResult {
    let client = invocation.client()?;
    let keyring: JsonResponse<KeyringView> = match command {
        KeyCommand::List => client.get("/keys")?,
        KeyCommand::Rotate { root } => client.post_empty(&format!("/keys/rotate?root={root}"))?,
    };
    let current = keyring.view.keys.last().map(|key| key.id);
    let mut table = Table::new(&["KEY", "STATE", "ROOT KEY", ">VALUES", ">AGE"]);
    for key in &keyring.view.keys {
        let state = if Some(key.id) == current { "current" } else { "retiring" };
        table.row(vec![
            Cell::new(key.id),
            Cell::new(if key.unlocked { state } else { "locked" }),
            Cell::new(&key.root),
            Cell::new(key.values),
            Cell::new(age::since(key.created_at, invocation.now)),
        ]);
    }
    let text = invocation.output.table_or(&table, "no keys: nothing has been encrypted yet");
    invocation.output.print(&keyring.value, text)
}
