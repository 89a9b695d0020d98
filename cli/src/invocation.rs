//! State shared by all commands: global options, output and API client construction.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::time::Instant;

use novacron_client::{ApiRequest, Client, Endpoint};
use novacron_protocol::federation::peer::AUTO_CLUSTER;
use novacron_protocol::{Name, Timestamp};

use crate::context::edit::ContextEditor;
use crate::context::named::NamedContexts;
use crate::context::{self, Context};
use crate::error::{CliError, CliResult};
use crate::output::{Output, OutputFormat};
use crate::{client, clock};

/// Path of the agent's admin socket in packaged installations.
pub(crate) const AGENT_SOCKET: &str = "/var/lib/novacron/agent/local.sock";
/// Help heading for global options.
const GLOBAL: &str = "Global options";

/// Options that every command takes.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct GlobalOptions {
    /// Read endpoints, CA and token from this context file [default: the selected context, or
    /// ~/.config/novacron/config.toml]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "NOVACRON_CONFIG",
        hide_env_values = true,
        help_heading = GLOBAL
    )]
    config: Option<PathBuf>,

    /// Use this named context instead of the selected one or the file in --config
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    context: Option<Name>,

    /// Act in this project [default: the context's project, or `default`]
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        env = "NOVACRON_PROJECT",
        hide_env_values = true,
        help_heading = GLOBAL
    )]
    project: Option<Name>,

    /// Act in the same project of this peer cluster; `auto` lets `vm create` choose the cluster
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "local", help_heading = GLOBAL)]
    cluster: Option<Name>,

    /// Use this API endpoint instead of those in the context file (repeatable, for failover)
    #[arg(long = "endpoint", global = true, value_name = "URL", help_heading = GLOBAL)]
    endpoints: Vec<Endpoint>,

    /// Manage this host's VMs directly through its agent, bypassing the control plane
    #[arg(
        long,
        global = true,
        value_name = "SOCKET",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = AGENT_SOCKET,
        help_heading = GLOBAL
    )]
    local: Option<PathBuf>,

    /// Allow reads that may be out of date, so that queries work while the control plane has no
    /// leader
    #[arg(long, global = true, help_heading = GLOBAL)]
    stale: bool,

    /// Select the output format
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        default_value = "table",
        help_heading = GLOBAL
    )]
    output: OutputFormat,
}

/// Global options, output settings and API client for one run of the CLI.
#[derive(Debug)]
pub(crate) struct Invocation {
    options: GlobalOptions,
    pub(crate) output: Output,
    /// Wall-clock time at which the CLI started, used to display the ages of resources.
    pub(crate) now: Timestamp,
    started: Instant,
    client: OnceCell<Client>,
}

impl Invocation {
    pub(crate) fn new(options: GlobalOptions) -> Self {
        let output = Output::to_stdout(options.output);
        Self {
            options,
            output,
            now: clock::wall(),
            started: Instant::now(),
            client: OnceCell::new(),
        }
    }

    /// Formats the time since the CLI started, such as `3.2 s`.
    pub(crate) fn took(&self) -> String {
        format!("{:.1} s", self.started.elapsed().as_secs_f64())
    }

    /// Returns the agent's admin socket if `--local` was given.
    pub(crate) fn local(&self) -> Option<&Path> {
        self.options.local.as_deref()
    }

    /// Returns the path given with `--config`, or else that of the default context.
    pub(crate) fn config_path(&self) -> Option<PathBuf> {
        self.options.config.clone().or_else(context::default_path)
    }

    /// Returns the path of the context file that this command uses.
    pub(crate) fn context_path(&self) -> CliResult<PathBuf> {
        match (&self.options.context, &self.options.config) {
            (Some(name), _) => NamedContexts::locate()?.find(name),
            (None, Some(path)) => Ok(path.clone()),
            (None, None) => {
                let contexts = NamedContexts::locate()?;
                Ok(contexts.path(&contexts.current()?))
            }
        }
    }

    /// Loads the context file, and applies `--endpoint` and `--project`.
    pub(crate) fn context(&self) -> CliResult<Context> {
        let mut context = Context::load(&self.context_path()?, &self.options.endpoints)?;
        context.project = self.options.project.clone().or(context.project);
        Ok(context)
    }

    /// Returns the project given with `--project` or `NOVACRON_PROJECT`.
    pub(crate) fn project_option(&self) -> Option<&Name> {
        self.options.project.as_ref()
    }

    /// Returns the value of `--cluster`.
    pub(crate) fn cluster(&self) -> Option<&Name> {
        self.options.cluster.as_ref()
    }

    /// Whether `--cluster auto` was given. Requests then go to the context's own cluster.
    pub(crate) fn chooses_cluster(&self) -> bool {
        self.cluster().is_some_and(|name| name.as_str() == AUTO_CLUSTER)
    }

    /// Returns the same invocation as if `--cluster` named `cluster`.
    pub(crate) fn for_cluster(&self, cluster: Name) -> Self {
        let options = GlobalOptions { cluster: Some(cluster), ..self.options.clone() };
        Self { started: self.started, ..Self::new(options) }
    }

    /// Returns the project that the options or the context select.
    pub(crate) fn project(&self) -> CliResult<Option<Name>> {
        Ok(self.context()?.project)
    }

    /// Replaces the context's CA bundle, unless the context trusts the system's CAs.
    pub(crate) fn save_ca(&self, pem: &str) -> CliResult {
        let mut context = self.context()?;
        if context.ca_pem.as_deref().is_none_or(|known| known == pem) {
            return Ok(());
        }
        // Try the bundle first: the endpoints may present a certificate from the operator's own CA.
        context.roots = novacron_client::trusted_roots(Some(pem)).unwrap_or_default();
        client::connect(&context)
            .public::<serde_json::Value>(&ApiRequest::get("/auth/methods"))
            .map_err(|error| {
                CliError::new(format!("cannot verify the API with the new CA: {error}"))
            })?;
        let mut file = ContextEditor::open(&context.path)?;
        file.set("ca_pem", pem);
        file.save()
    }

    /// Returns the shared API client, loading the context file on first use.
    pub(crate) fn client(&self) -> CliResult<&Client> {
        match self.client.get() {
            Some(client) => Ok(client),
            None => self.new_client().map(|client| self.client.get_or_init(|| client)),
        }
    }

    /// Creates a separate client, for commands that need their own retry timeout.
    pub(crate) fn new_client(&self) -> CliResult<Client> {
        let peer = self.cluster().filter(|_| !self.chooses_cluster()).cloned();
        Ok(client::connect(&self.context()?).with_stale_reads(self.options.stale).with_peer(peer))
    }
}
