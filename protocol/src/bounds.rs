//! The bounds of the fields of specs. Validators, the OpenAPI document and the dashboard's forms all
//! take them from here. Rules between fields are in the validators.

use crate::backup::repository::{RepositoryLocation, RepositorySecrets, RepositorySettings};
use crate::backup::restore::BootTest;
use crate::blueprint::git::GitSourceSpec;
use crate::blueprint::{BlueprintSpec, RolloutPolicy};
use crate::capacity::WhatIfAddition;
use crate::cluster::drill::{DrillFault, DrillResult, StartDrill};
use crate::cluster::upgrade::{UpgradePackage, UpgradeRequest};
use crate::federation::mapping::VmMappings;
use crate::federation::recovery::{RecoveryPlanSpec, RecoveryStep};
use crate::group::{AutoscalePolicy, InstanceGroupSpec, RollingUpdate};
use crate::identity::access::PermissionRule;
use crate::identity::project::{ProjectSpec, Quota};
use crate::import::batch::{BatchVm, ImportBatchSpec};
use crate::import::source::ImportSourceSpec;
use crate::metrics::alert::{ALERT_TEXT_LEN_MAX, AlertRuleSpec, ReceiverTarget, SilenceSpec};
use crate::metrics::query::{self, LabelMatcher, SeriesQuery};
use crate::network::hostname::GuestHostname;
use crate::network::security::{SecurityGroupSpec, SecurityRule};
use crate::network::wireguard::{OverlayEncryption, OverlayHub};
use crate::network::{AddressReservation, NetworkLink, NetworkSpec, PortForward, Subnet};
use crate::power::{BMC_CREDENTIAL_LEN_MAX, BmcSettings, UpsSettings};
use crate::schedule::{ScheduleAction, ScheduleSettings};
use crate::scheduling::cost::PowerModel;
use crate::scheduling::dedicated::DedicatedResources;
use crate::scheduling::host_group::HostGroupSpec;
use crate::scheduling::policy::{SchedulingPolicySpec, ScoreWeights};
use crate::scheduling::rebalance::RebalancerSettings;
use crate::scheduling::rules::{AffinityRule, PlacementRules, SpreadRule};
use crate::site::{FailoverTimers, SiteSpec};
use crate::storage::pool::{PoolBackend, PoolSettings};
use crate::storage::replica::Replication;
use crate::types::bound::{Bound, Limited, between, line};
use crate::vm::guest_access::{GuestCommand, GuestFileChunk};
use crate::vm::{
    CdDrive, CloudInit, CpuTopology, DataDisk, DiskOptions, HealthCheck, IoLimits, Nic,
    RecoveryPointObjective, StopTimeout, VmSpec,
};
use crate::wire::local::StopVm;
use crate::{Bitrate, ByteCount, Millis, limits};

const SECOND: Millis = Millis(1_000);
const DAY: Millis = Millis(86_400_000);
const DAY_S: u32 = 86_400;

crate::bounds! {
    VmSpec {
        cpus: between(limits::VCPUS_MIN, limits::VCPUS_MAX),
        cpus_max: between(limits::VCPUS_MIN, limits::VCPUS_MAX),
        memory: between(limits::MEMORY_MIN, limits::MEMORY_MAX),
        memory_max: between(limits::MEMORY_MIN, limits::MEMORY_MAX),
        memory_hotplug_max: between(limits::MEMORY_MIN, limits::MEMORY_MAX),
        disk: between(1, limits::DISK_MAX),
        stop_timeout: between(SECOND, limits::STOP_GRACE_MAX),
        rpo: between(limits::RPO_MIN, limits::RPO_MAX),
        replicate: between(limits::REPLICATE_MIN, limits::REPLICATE_MAX).pattern("sync"),
        priority: between(0, limits::PRIORITY_MAX),
        start_order: between(0, u16::MAX),
        start_delay_s: between(0, limits::START_DELAY_S_MAX),
        boot_order: between(1, u64::MAX),
        cdroms: between(0, limits::CDROMS_MAX),
        disks: between(0, limits::DISKS_MAX),
        networks: between(0, limits::NETWORKS_MAX),
        description: line(0, limits::TEXT_LEN_MAX),
    } parsed {
        on_disconnect: syntax::ANY.pattern(syntax::ON_DISCONNECT),
    } nested [topology, root, disks, cdroms, networks, cloud_init, placement, dedicated, health];
    CpuTopology { cores: between(1, limits::VCPUS_MAX), threads: between(1, limits::VCPUS_MAX) };
    DiskOptions { slot: between(0, limits::DRIVE_SLOT_MAX), pci_slot: between(1, limits::PCI_SLOT_MAX) } nested [limits];
    DataDisk {
        size: between(ByteCount::mib(1), limits::DISK_MAX),
        slot: between(0, limits::DRIVE_SLOT_MAX),
        pci_slot: between(1, limits::PCI_SLOT_MAX),
    } nested [limits];
    CdDrive { slot: between(0, limits::DRIVE_SLOT_MAX) };
    IoLimits { iops: between(1, u32::MAX), bytes_per_second: between(limits::IO_RATE_MIN, limits::IO_RATE_MAX) };
    Nic {
        addresses: between(0, 2).format("ip-address"),
        bridge: between(0, limits::INTERFACE_NAME_LEN_MAX),
        vlan: between(1, limits::VLAN_MAX),
        slot: between(0, u8::MAX),
        pci_slot: between(1, limits::PCI_SLOT_MAX),
    } parsed {
        mac: Bound { except: Some("00:00:00:00:00:00"), ..syntax::ANY },
    };
    CloudInit { ssh_keys: between(0, limits::SSH_KEYS_MAX) } each {
        ssh_keys: between(0, limits::SSH_KEY_LEN_MAX),
    } parsed {
        ssh_keys: syntax::ANY.pattern(syntax::SSH_KEY),
        hostname: between(0, limits::GUEST_TEXT_LEN_MAX).pattern(syntax::HOSTNAME),
        user_data: between(0, limits::CLOUD_INIT_BYTES_MAX).pattern(syntax::NO_NUL),
        network_config: between(0, limits::CLOUD_INIT_BYTES_MAX).pattern(syntax::NO_NUL),
    };
    PlacementRules {
        affinity: between(0, limits::RULES_MAX),
        anti_affinity: between(0, limits::RULES_MAX),
        spread: between(0, limits::RULES_MAX),
        tolerations: between(0, limits::TAINTS_MAX),
    } nested [affinity, anti_affinity, spread];
    AffinityRule { selector: between(1, u64::MAX), weight: between(1, limits::WEIGHT_MAX) };
    SpreadRule {
        selector: between(1, u64::MAX),
        weight: between(1, limits::WEIGHT_MAX),
        max_skew: between(1, limits::SKEW_MAX),
    };
    DedicatedResources { numa_nodes: between(1, limits::NUMA_NODES_PER_VM_MAX) } parsed {
        devices: Bound { keys: Some(syntax::NAME), ..syntax::ANY },
    };
    StopVm { within_ms: between(0, limits::STOP_GRACE_MAX) };
    GuestCommand { program: line(1, limits::TEXT_LEN_MAX) } parsed {
        stdin: between(0, limits::GUEST_STDIN_BYTES_MAX / 3 * 4),
    };
    GuestFileChunk {} parsed {
        path: between(1, limits::TEXT_LEN_MAX).pattern(syntax::GUEST_PATH),
        data: between(0, limits::GUEST_CHUNK_BYTES_MAX.div_ceil(3) * 4),
    };

    InstanceGroupSpec { size: between(0, limits::GROUP_SIZE_MAX) } nested [update, health, autoscale];
    RollingUpdate {
        max_surge: between(0, limits::GROUP_SIZE_MAX),
        max_unavailable: between(0, limits::GROUP_SIZE_MAX),
    };
    HealthCheck {
        ready_after_s: between(0, limits::GROUP_DELAY_S_MAX),
        unhealthy_after_s: between(1, limits::GROUP_DELAY_S_MAX),
        startup_timeout_s: between(1, limits::GROUP_DELAY_S_MAX),
        command: between(0, limits::HEALTH_COMMAND_WORDS_MAX),
    } each { command: line(1, limits::TEXT_LEN_MAX) };
    AutoscalePolicy {
        min: between(1, limits::GROUP_SIZE_MAX),
        max: between(1, limits::GROUP_SIZE_MAX),
        target: between(1, u32::MAX),
        warmup_s: between(0, limits::GROUP_DELAY_S_MAX),
        scale_out_after_s: between(0, limits::GROUP_DELAY_S_MAX),
        scale_in_after_s: between(0, limits::GROUP_DELAY_S_MAX),
    };
    HostGroupSpec {
        cpu_overcommit_percent: between(limits::OVERCOMMIT_PERCENT_MIN, limits::CPU_OVERCOMMIT_PERCENT_MAX),
        memory_overcommit_percent: between(limits::OVERCOMMIT_PERCENT_MIN, limits::MEMORY_OVERCOMMIT_PERCENT_MAX),
    } nested [power];
    PowerModel { idle_watts: between(0, 100_000), max_watts: between(0, 100_000) };
    SchedulingPolicySpec {} nested [weights];
    ScoreWeights {
        fit: between(0, limits::WEIGHT_MAX),
        image: between(0, limits::WEIGHT_MAX),
        load: between(0, limits::WEIGHT_MAX),
        rules: between(0, limits::WEIGHT_MAX),
        siblings: between(0, limits::WEIGHT_MAX),
    };
    RebalancerSettings {
        cpu_percent: between(1, 100),
        memory_percent: between(1, 100),
        parallel: between(1, 16),
        moves_per_hour: between(1, 1_000),
        bytes_per_hour: between(1, ByteCount(1 << 50)),
        duration_max: between(SECOND, DAY),
        cooldown: between(SECOND, 30 * DAY.0),
        windows: between(0, 8),
        bandwidth: between(1_000, Bitrate::gbit(10_000)),
    };
    SiteSpec {
        description: line(0, limits::TEXT_LEN_MAX),
        time_zone: syntax::ANY.format("time-zone"),
        maintenance_windows: between(0, 8),
        link_caps: line(1, limits::TEXT_LEN_MAX).format("link-caps"),
    } nested [failover, ups];
    FailoverTimers {
        lease as "lease_ms": between(limits::LEASE_MIN, limits::LEASE_MAX),
        startup_grace as "startup_grace_ms": between(0, limits::STARTUP_GRACE_MAX),
    };
    BmcSettings { user: line(1, BMC_CREDENTIAL_LEN_MAX), cipher_suite: between(1, 17) };
    UpsSettings { delay as "delay_ms": between(0, DAY) };
    WhatIfAddition { count: between(1, limits::WHAT_IF_VMS_MAX) };

    NetworkSpec {
        subnets: between(0, 2),
        dns_servers: between(0, limits::DNS_SERVERS_MAX).format("ip-address"),
        projects: between(0, limits::NETWORK_LIST_MAX),
        forwards: between(0, limits::NETWORK_LIST_MAX),
        mtu: between(limits::MTU_MIN, limits::MTU_MAX),
        domain: between(0, limits::NAME_LEN_MAX).pattern(syntax::HOSTNAME),
    } nested [link, subnets, forwards, encryption];
    OverlayEncryption {
        port: between(1, u16::MAX),
        hubs: between(0, limits::OVERLAY_HUBS_MAX),
    } nested [hubs];
    OverlayHub {} parsed { address: syntax::ANY.format("ip-address") };
    NetworkLink {
        bridge in Bridge: between(0, limits::INTERFACE_NAME_LEN_MAX),
        uplink in Vlan: between(0, limits::INTERFACE_NAME_LEN_MAX),
        vlan in Vlan: between(1, limits::VLAN_MAX),
    };
    Subnet {
        excluded: between(0, limits::NETWORK_LIST_MAX).format("ip-range"),
        reservations: between(0, limits::NETWORK_LIST_MAX),
    } parsed {
        cidr: syntax::ANY.format("subnet"),
        gateway: syntax::ANY.format("ip-address"),
        server: syntax::ANY.format("ip-address"),
    };
    AddressReservation {} parsed { address: syntax::ANY.format("ip-address") };
    PortForward { host_port: between(1, u16::MAX), port: between(1, u16::MAX) };
    SecurityGroupSpec {
        ingress: between(0, limits::SECURITY_RULES_MAX),
        egress: between(0, limits::SECURITY_RULES_MAX),
    } nested [ingress, egress];
    SecurityRule { port: between(1, u16::MAX), end_port: between(1, u16::MAX) };

    PoolSettings { projects: between(0, 256), overcommit_percent: between(1, 10_000) } parsed {
        cache: Bound { except: Some("unsafe"), ..syntax::ANY },
        key: between(1, 128).pattern("[!\"$-~]+"),
        passphrase: syntax::ANY.pattern("[!-~]{32,128}|<redacted>"),
    } nested [backend];
    PoolBackend {
        monitors in Rbd: between(1, 7).format("host-port"),
        portals in Iscsi: between(1, 4),
        portals in NvmeTcp: between(1, 4)
    } parsed {
        path in LocalDirectory: between(1, 256).pattern(syntax::POOL_PATH),
        dataset in Zfs: between(1, 128).pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,62})*"),
    };
    RepositorySettings { projects: between(0, 256), verify_days: between(0, 366) } parsed {
        control_plane_key: syntax::ANY.format("age-recipient"),
    } nested [location];
    RepositoryLocation {
        path in Directory: line(1, limits::TEXT_LEN_MAX).format("absolute-path"),
        url in S3: line(1, limits::TEXT_LEN_MAX).format("s3-url"),
        ca in S3: between(0, 8_192).format("pem-certificates"),
        lock_days in S3: between(0, 3_660),
    };
    RepositorySecrets {
        access_key_id: line(1, limits::TEXT_LEN_MAX),
        secret_access_key: line(1, limits::TEXT_LEN_MAX),
    };
    BootTest {
        expect: between(1, limits::BOOT_TEST_TEXT_LEN_MAX),
        timeout as "timeout_ms": between(SECOND, limits::BOOT_TEST_TIMEOUT_MAX),
    };
    ScheduleSettings {
        timeout_s: between(1, limits::SCHEDULE_TIMEOUT_S_MAX),
        retries: between(0, limits::SCHEDULE_RETRIES_MAX),
        retry_delay_s: between(1, limits::SCHEDULE_DELAY_S_MAX),
        jitter_s: between(0, limits::SCHEDULE_DELAY_S_MAX),
    } parsed {
        cron: between(0, limits::CRON_LEN_MAX).format("cron"),
        time_zone: syntax::ANY.format("time-zone"),
    } nested [action];
    ScheduleAction {
        keep in Snapshot: between(1, limits::SCHEDULE_SNAPSHOTS_MAX),
        expect in BootTest: between(1, limits::BOOT_TEST_TEXT_LEN_MAX),
        command in Command: between(1, u64::MAX).format("command-word"),
        url in Webhook: line(1, limits::TEXT_LEN_MAX).format("http-url"),
    };

    ProjectSpec {
        description: line(0, limits::TEXT_LEN_MAX),
        requests_per_second: between(1, limits::PROJECT_RATE_MAX),
    } nested [quota];
    Quota { vms: between(0, limits::QUOTA_COUNT_MAX), vcpus: between(0, limits::QUOTA_COUNT_MAX), objects: between(0, limits::QUOTA_COUNT_MAX) };
    PermissionRule { verbs: between(1, limits::ROLE_RULES_MAX), kinds: between(1, 64) };

    SeriesQuery {
        matchers: between(0, query::QUERY_LABELS_MAX),
        group_by: between(0, query::QUERY_LABELS_MAX).pattern(syntax::QUERY_NAME),
        window_ms: between(1, query::QUERY_DURATION_MS_MAX),
        top: between(1, query::QUERY_TOP_MAX),
    } parsed { metric: syntax::ANY.pattern(syntax::QUERY_NAME) };
    LabelMatcher { values: between(1, query::MATCHER_VALUES_MAX) } each {
        values: between(0, query::QUERY_TEXT_LEN_MAX),
    } parsed {
        label: syntax::ANY.pattern(syntax::QUERY_NAME),
        values: syntax::ANY.pattern(r#"([^"'~][\s\S]*)?"#),
    };
    AlertRuleSpec { summary: line(1, ALERT_TEXT_LEN_MAX) };
    SilenceSpec {
        matchers: between(1, u64::MAX),
        comment: line(0, ALERT_TEXT_LEN_MAX),
        repeat_days: between(1, u16::MAX),
    } parsed { starts_at: syntax::ANY.format("utc-time"), ends_at: syntax::ANY.format("utc-time") };
    ReceiverTarget { to in Smtp: between(1, u64::MAX).format("mailbox") } parsed {
        url in Smtp: syntax::ANY.format("uri"),
        from in Smtp: syntax::ANY.format("mailbox"),
    };

    StartDrill {
        duration_ms: between(SECOND, limits::DRILL_DURATION_MAX),
        recovery_ms: between(SECOND, limits::DRILL_DURATION_MAX),
    } nested [fault];
    DrillFault {
        loss_percent in DegradeLink: between(0, 99),
        delay_ms in DegradeLink: between(0, limits::DRILL_DELAY_MAX),
    };
    DrillResult { reason: line(1, limits::TEXT_LEN_MAX) };
    BlueprintSpec {
        description: line(0, limits::TEXT_LEN_MAX),
        files: between(1, limits::TEMPLATES_MAX),
        commit: line(1, 64),
    } nested [rollout];
    RolloutPolicy {
        waves: between(1, 100),
        observe_s: between(0, DAY_S),
        timeout_s: between(10, DAY_S),
    } each { waves: between(1, 100) };
    GitSourceSpec {
        url: line(1, limits::TEXT_LEN_MAX),
        branch: line(1, 255),
        path: line(0, 255),
        interval_s: between(1, DAY_S),
        known_hosts: between(0, 8 << 10),
        ca_certificates: between(0, 16 << 10),
        signers: between(0, 16),
    } each { signers: between(1, 8 << 10) };
    ImportSourceSpec {
        address: line(1, 261),
        user: line(1, 255),
        known_hosts: between(0, 8 << 10),
        fingerprint: line(0, 95),
        ca_certificates: between(0, 16 << 10),
        libvirt_uri: line(1, 255),
    };
    ImportBatchSpec {
        vms: between(1, limits::BATCH_VMS_MAX),
        parallel: between(1, limits::BATCH_VMS_MAX),
        shutdown_timeout_s: between(1, 3_600),
    } nested [vms, boot_test];
    BatchVm { from: line(1, 255) };
    UpgradeRequest {
        packages: between(0, 4),
        waves: between(1, 100),
        observe_s: between(1, DAY_S),
        timeout_s: between(10, DAY_S),
    } each { waves: between(1, 100) } nested [packages];
    UpgradePackage { signature: between(0, limits::TEXT_LEN_MAX).format("minisign-signature") };
    RecoveryPlanSpec { vms: between(0, limits::RECOVERY_PLAN_VMS_MAX) } nested [vms, mappings];
    RecoveryStep { delay_s: between(0, limits::START_DELAY_S_MAX) };
    VmMappings {
        networks: Bound { keys: Some(syntax::LOCAL_NAME), ..between(0, limits::MAPPINGS_MAX).pattern(syntax::LOCAL_NAME) },
        pools: Bound { keys: Some(syntax::POOL_NAME), ..between(0, limits::MAPPINGS_MAX).pattern(syntax::POOL_NAME) },
    };
}

/// Regular expressions for what the parsers accept.
pub mod syntax {
    pub use crate::types::bound::ANY;

    pub const NAME: &str = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?";
    pub const LOCAL_NAME: &str = "[A-Za-z0-9][A-Za-z0-9._-]{0,62}";
    /// `-` stands for a host's default location.
    pub const POOL_NAME: &str = "(-|[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)";
    pub const POOL_PATH: &str =
        r"/?(\.*[A-Za-z0-9_+@-][A-Za-z0-9._+@-]*)(/\.*[A-Za-z0-9_+@-][A-Za-z0-9._+@-]*)*/*";
    pub const HOSTNAME: &str = concat!(
        "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?",
        r"(\.[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)*\.?"
    );
    /// The name of a metric or label.
    pub const QUERY_NAME: &str = "[A-Za-z0-9_./:-]{1,128}";
    pub const NO_NUL: &str = r"[^\x00]*";
    pub const GUEST_PATH: &str = r"([/\\]|[A-Za-z]:)[^\x00-\x1f\x7f-\x9f]*";
    /// The delay is at least [`STOP_AFTER_MIN`](crate::limits::STOP_AFTER_MIN).
    pub const ON_DISCONNECT: &str = "(keep|fence|stop-after (([3-9][0-9]|[1-9][0-9]{2,10})([0-9]{3}m)?s|[1-9][0-9]{0,10}[mhd]))";
    /// A line of `authorized_keys`: a comment, a key with options and comment, or nothing.
    pub const SSH_KEY: &str = concat!(
        r"([ \t]*#[^\x00-\x08\x0a-\x1f\x7f-\x9f]*|([^\x00-\x08\x0a-\x1f\x7f-\x9f]*[ \t])?",
        r"(ssh|ecdsa|sk)-[!-~]*[ \t]+[A-Za-z0-9+/=]{16,}([ \t][^\x00-\x08\x0a-\x1f\x7f-\x9f]*)?)?[ \t\r\n]*"
    );
}

macro_rules! limited_by {
    ($($type:ty: $inner:expr;)*) => {$(
        impl Limited for $type {
            fn breach(&self, bound: &Bound) -> Option<String> {
                $inner(self).breach(bound)
            }
        }
    )*};
}

limited_by! {
    StopTimeout: |time: &StopTimeout| time.0;
    RecoveryPointObjective: |time: &RecoveryPointObjective| time.0;
    GuestHostname: GuestHostname::as_str;
}

impl Limited for Replication {
    fn breach(&self, bound: &Bound) -> Option<String> {
        self.interval()?.breach(bound)
    }
}
