//! Projects, networks, schedules and sites, which need only the shared routes.

use super::{ID, IN_PROJECT, Kind, LABELS, Lifecycle, NAME};
use crate::field::Shape::{Address, Blocks, Bool, List, Map, Number, Section, Set, Size, Text};
use crate::field::{Field, defaulted, flag, labels, optional, required};

struct PlainLifecycle;

impl Lifecycle for PlainLifecycle {}

pub const PROJECT: Kind = Kind {
    name: "project",
    noun: "project",
    plural: "projects",
    outer: &[ID, NAME, LABELS],
    spec: &[
        defaulted("description", Text, r#""""#),
        optional("requests_per_second", Number),
        defaulted("encrypt", Bool, "false"),
        optional("quota", Section(QUOTA)),
    ],
    immutable: &["/name"],
    lifecycle: &PlainLifecycle,
};

const QUOTA: &[Field] = &[
    optional("vms", Number),
    optional("vcpus", Number),
    optional("memory", Size(1)),
    optional("disk", Size(1)),
    optional("backups", Size(1)),
    optional("objects", Number),
];

pub const NETWORK: Kind = Kind {
    name: "network",
    noun: "network",
    plural: "networks",
    outer: &[ID, NAME, LABELS],
    spec: &[
        defaulted("dhcp", Bool, "true"),
        defaulted("dns_servers", List(&Address), "[]"),
        optional("domain", Text),
        optional("mtu", Number),
        labels("host_selector"),
        defaulted("projects", Set(&Text), "[]"),
        required("link", Section(LINK)),
        optional("subnets", Blocks(SUBNET)),
        optional("forwards", Blocks(FORWARD)),
    ],
    immutable: &["/name"],
    lifecycle: &PlainLifecycle,
};

const LINK: &[Field] = &[
    required("type", Text),
    optional("bridge", Text).note("For `bridge`: the existing bridge of each host."),
    optional("uplink", Text).note("For `vlan`: the interface that carries the VLAN."),
    optional("vlan", Number).note("For `vlan`: the VLAN id."),
    flag("nat"),
];

const SUBNET: &[Field] = &[
    required("cidr", Address),
    optional("gateway", Address),
    optional("server", Address),
    defaulted("excluded", Set(&Address), "[]"),
    optional("reservations", Blocks(RESERVATION)),
];

const RESERVATION: &[Field] =
    &[required("address", Address), required("project", Text), required("vm", Text)];

const FORWARD: &[Field] = &[
    required("protocol", Text),
    required("host_port", Number),
    required("project", Text),
    required("vm", Text),
    required("port", Number),
];

pub const SCHEDULE: Kind = Kind {
    name: "schedule",
    noun: "schedule",
    plural: "schedules",
    outer: &[ID, NAME, IN_PROJECT, LABELS],
    spec: &[
        required("cron", Text),
        defaulted("time_zone", Text, r#""UTC""#),
        optional("selector", Map(&Text)),
        flag("paused"),
        defaulted("jitter_s", Number, "0"),
        optional("missed", Text),
        defaulted("overlap", Text, r#""skip""#),
        defaulted("retries", Number, "0"),
        defaulted("retry_delay_s", Number, "60"),
        optional("timeout_s", Number),
        required("action", Section(ACTION))
            .note("One of the [actions](../how-to/backups/schedules.md) of schedules."),
    ],
    immutable: &["/name", "/project", "/action/kind"],
    lifecycle: &PlainLifecycle,
};

const ACTION: &[Field] = &[
    required("kind", Text),
    optional("repository", Text)
        .note("For `backup`, `prune`, `verify`, `sync` and `control-plane-backup`."),
    optional("keep", Number).note("For `snapshot`: how many snapshots to keep."),
    optional("command", List(&Text)).note("For `command`: the program and its arguments."),
    optional("expect", Text).note("For `boot-test`."),
    optional("url", Text).note("For `webhook`."),
    optional("secret", Text).note("For `webhook`: the name of a secret."),
    optional("to", Text).note("For `sync`: the destination repository."),
    flag("images").note("For `control-plane-backup`: whether to include images."),
];

pub const SITE: Kind = Kind {
    name: "site",
    noun: "site",
    plural: "sites",
    outer: &[ID, NAME, LABELS],
    spec: &[
        defaulted("description", Text, r#""""#),
        defaulted("time_zone", Text, r#""UTC""#),
        defaulted("maintenance_windows", List(&Text), "[]")
            .note("Local periods for automatic rebalancing, each as `HH:MM-HH:MM`."),
        optional("link_caps", Text),
        defaulted("metered", Bool, "false"),
        defaulted("encryption", Text, r#""off""#),
        optional("migration_network", Text),
        optional("replication_network", Text),
        optional("failover", Section(FAILOVER)),
    ],
    immutable: &["/name"],
    lifecycle: &PlainLifecycle,
};

const FAILOVER: &[Field] =
    &[defaulted("lease_ms", Number, "5000"), defaulted("startup_grace_ms", Number, "120000")];
