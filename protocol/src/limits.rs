//! System limits. Input that exceeds a limit is rejected, unless the limit's documentation says
//! otherwise.

pub use crate::types::name::{LABEL_LEN_MAX, LABELS_BYTES_MAX, LABELS_MAX, NAME_LEN_MAX};
use crate::types::unit::{Bitrate, ByteCount, Millis};

/// Maximum size in bytes of one message frame between NovaCron processes. A larger frame closes the
/// session. 4 MiB holds the desired state of a host with 1,000 VMs of 4 KiB each.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Maximum total size of the encoded VM definitions of one host. The leader must be able to send
/// them all in one protocol frame. At the limit, placement treats the host as full.
pub const DESIRED_BYTES_MAX: ByteCount =
    ByteCount(FRAME_BYTES_MAX as u64 - (384 << 10) - DESIRED_POOLS_BYTES_MAX);
/// Space in a host's desired state that is set aside for its storage pools.
pub const DESIRED_POOLS_BYTES_MAX: u64 = 128 << 10;
/// Maximum number of VMs on one host whose disks are moving between pools.
pub const DISK_MOVES_PER_HOST_MAX: usize = 8;
/// Maximum encoded size, in bytes, of one VM's desired state, not counting its spec and image
/// metadata.
pub const DESIRED_VM_OVERHEAD_BYTES: usize = 944;
/// Maximum number of security groups in a cluster.
pub const SECURITY_GROUPS_MAX: usize = 10_000;
/// Maximum number of security groups in a project.
pub const SECURITY_GROUPS_PER_PROJECT_MAX: usize = 100;
/// Maximum number of rules of a security group in each direction.
pub const SECURITY_RULES_MAX: usize = 64;
/// Maximum number of addresses that the label rules of one security group match in total.
pub const SECURITY_PEERS_MAX: usize = 4_096;
/// Maximum encoded size of a project's security groups with the addresses that they match.
pub const SECURITY_GROUP_BYTES_PER_PROJECT_MAX: usize = 256 << 10;
/// Maximum number of schedules in a cluster.
pub const SCHEDULES_MAX: usize = 500;
/// Maximum number of schedules in a project.
pub const SCHEDULES_PER_PROJECT_MAX: usize = 64;
/// Maximum length of a schedule's name, which is part of the names of its snapshots.
pub const SCHEDULE_NAME_LEN_MAX: usize = 42;
/// Maximum length of a cron expression, in bytes.
pub const CRON_LEN_MAX: usize = 128;
/// Maximum timeout of a schedule's attempts, in seconds.
pub const SCHEDULE_TIMEOUT_S_MAX: u32 = 7 * 86_400;
/// Maximum jitter and retry delay of a schedule, in seconds.
pub const SCHEDULE_DELAY_S_MAX: u32 = 86_400;
/// Maximum number of retries of a scheduled run.
pub const SCHEDULE_RETRIES_MAX: u32 = 10;
/// Maximum number of snapshots that a schedule keeps of a VM.
pub const SCHEDULE_SNAPSHOTS_MAX: u32 = 100;
/// Number of entries in the history of a schedule.
pub const SCHEDULE_RUNS_RETAINED: usize = 200;
/// Maximum length of the output of a scheduled run, in bytes.
pub const RUN_OUTPUT_LEN_MAX: usize = 1024;
/// Maximum number of scheduled runs in one report of an agent.
pub const RUN_REPORTS_MAX: usize = 32;
/// Maximum number of a VM's placement rules of each kind: affinity, anti-affinity and spread.
pub const RULES_MAX: usize = 8;
/// Maximum length of the error message of a restore, in bytes.
pub const RESTORE_ERROR_LEN_MAX: usize = 400;
/// Maximum length of a host's reason for a failed health check, download or rebuild, in bytes.
pub const SHORT_REASON_LEN_MAX: usize = 200;
/// Maximum number of characters in the console text that a boot test waits for.
pub const BOOT_TEST_TEXT_LEN_MAX: usize = 128;
/// Maximum time that a guest gets to pass a boot test.
pub const BOOT_TEST_TIMEOUT_MAX: Millis = Millis(3_600_000);
/// Maximum number of taints of a host, and of tolerations of a VM.
pub const TAINTS_MAX: usize = 16;
/// Maximum weight of a soft placement rule, or of a part of a host's score.
pub const WEIGHT_MAX: u8 = 100;
/// Maximum `max_skew` of a spread rule.
pub const SKEW_MAX: u32 = 1_000;
/// Maximum number of host groups.
pub const HOST_GROUPS_MAX: usize = 256;
/// Maximum number of scheduling policies.
pub const SCHEDULING_POLICIES_MAX: usize = 64;
/// Minimum CPU or memory overcommit of a host group, in percent.
pub const OVERCOMMIT_PERCENT_MIN: u32 = 50;
/// Maximum CPU overcommit of a host group, in percent.
pub const CPU_OVERCOMMIT_PERCENT_MAX: u32 = 6_400;
/// Maximum memory overcommit of a host group, in percent.
pub const MEMORY_OVERCOMMIT_PERCENT_MAX: u32 = 400;
/// Maximum nesting depth of a CBOR value, which bounds the decoder's stack use.
pub const TAGGED_DEPTH_MAX: usize = 32;
/// Maximum frame size before a peer is authenticated.
pub const HELLO_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a Raft entry. Larger commands are rejected before they are proposed.
pub const COMMAND_BYTES_MAX: usize = 256 << 10;
/// Maximum size of an on-disk record. It fits a Raft snapshot of 50,000 VMs with 24 KiB of metadata
/// each. A larger record is treated as corrupt.
pub const RECORD_BYTES_MAX: usize = 1536 << 20;

/// Maximum length in bytes of descriptions, reasons and kernel command lines. Longer user input is
/// rejected; longer driver errors are truncated.
pub const TEXT_LEN_MAX: usize = 1024;

/// Maximum length in bytes of a host's description of one kind of drive fault.
pub const DRIVE_FAULT_LEN_MAX: usize = 256;
/// Maximum number of drives from which a pool is made.
pub const POOL_DRIVES_MAX: usize = 64;

/// Maximum number of members, including learners.
pub const MEMBERS_MAX: usize = 7;
/// Maximum number of hosts in a cluster.
pub const HOSTS_MAX: usize = 10_000;
/// Maximum number of VMs in a cluster.
pub const VMS_MAX: usize = 50_000;
/// Maximum number of VM backups in the catalog. Repositories may hold more.
pub const BACKUPS_MAX: usize = 200_000;
/// Maximum number of backups of one VM in the catalog, over all repositories.
pub const BACKUPS_PER_VM_MAX: usize = 2_000;
/// Maximum number of manual backups that are running or queued on one host.
pub const BACKUP_JOBS_PER_HOST_MAX: usize = 256;
/// Shortest recovery point objective.
pub const RPO_MIN: Millis = Millis(60_000);
/// Longest recovery point objective.
pub const RPO_MAX: Millis = Millis(366 * 24 * 3_600_000);
/// Maximum number of instance groups in a cluster.
pub const GROUPS_MAX: usize = 2_000;
/// Maximum size of an instance group.
pub const GROUP_SIZE_MAX: u32 = 1_000;
/// Longest name of an instance group, which leaves room for the number of an instance.
pub const GROUP_NAME_LEN_MAX: usize = 52;
/// Maximum of an instance group's timeouts and stabilisation windows, in seconds.
pub const GROUP_DELAY_S_MAX: u32 = 86_400;
/// Maximum number of words in a health check command: the program and its arguments.
pub const HEALTH_COMMAND_WORDS_MAX: usize = 32;
/// Maximum number of VMs on one host. At the limit, placement treats the host as full.
pub const VMS_PER_HOST_MAX: usize = 1_000;
/// Maximum number of projects in a cluster.
pub const PROJECTS_MAX: usize = 1_000;
/// Largest rate limit of a project, in API requests per second.
pub const PROJECT_RATE_MAX: u32 = 1_000_000;
/// Largest quota of VMs or vCPUs.
pub const QUOTA_COUNT_MAX: u32 = 1_000_000_000;
/// Maximum number of a project's volume changes that hosts have not confirmed yet.
pub const VOLUME_RESERVATIONS_MAX: usize = 256;
/// Number of recent blob uploads whose project a member remembers, at least. Covers 1 TiB.
pub const BLOB_UPLOADS_RETAINED: usize = CHUNKS_MAX + 1;
/// Maximum number of images in a cluster.
pub const IMAGES_MAX: usize = 10_000;
/// Maximum number of valid join tokens.
pub const TOKENS_MAX: usize = 5_000;
/// Maximum number of peer clusters, and of peer tokens.
pub const PEERS_MAX: usize = 64;
/// Maximum number of projects that one peer cluster is granted.
pub const PEER_PROJECTS_MAX: usize = 256;
/// Maximum number of projects for which a host can be reserved.
pub const HOST_PROJECTS_MAX: usize = 64;
/// Maximum number of API users.
pub const USERS_MAX: usize = 1_000;
/// Maximum number of groups in a user's spec.
pub const USER_GROUPS_MAX: usize = 32;
/// Maximum total size in bytes of the group names of an OIDC or LDAP login.
pub const EXTERNAL_GROUPS_BYTES_MAX: usize = 8 << 10;
/// Maximum number of logins of one user. A further login ends the least recently refreshed one.
pub const LOGINS_PER_USER_MAX: usize = 32;
/// Maximum number of API tokens of one user.
pub const API_TOKENS_PER_USER_MAX: usize = 32;
/// Minimum number of characters in a password.
pub const PASSWORD_LEN_MIN: usize = 12;
/// Maximum number of characters in a password.
pub const PASSWORD_LEN_MAX: usize = 256;
/// Maximum size of the body of an unauthenticated API request, such as a login.
pub const PUBLIC_BODY_BYTES_MAX: usize = 16 << 10;
/// Maximum number of custom roles.
pub const ROLES_MAX: usize = 1_000;
/// Maximum number of rules in a role, and of verbs in a rule.
pub const ROLE_RULES_MAX: usize = 32;
/// Maximum number of role bindings in a cluster.
pub const BINDINGS_MAX: usize = 50_000;
/// Maximum number of role bindings in one project, and of cluster-wide ones.
pub const BINDINGS_PER_SCOPE_MAX: usize = 2_000;
/// Maximum number of characters in the group name of a role binding.
pub const BINDING_GROUP_CHARS_MAX: usize = 256;

/// Number of events retained in each of two categories: user-initiated events and all others. The
/// oldest are evicted first, and a client that resumes from an evicted event gets an error.
pub const EVENTS_RETAINED: usize = 10_000;
/// Number of finished operations retained. The oldest are evicted first.
pub const OPERATIONS_RETAINED: usize = 10_000;
/// Maximum number of operations in progress. At the limit, a new operation is rejected unless it
/// supersedes an operation on the same object.
pub const OPERATIONS_OPEN_MAX: usize = 20_000;
/// Maximum number of requests for one VM that wait for earlier operations.
pub const QUEUED_REQUESTS_MAX: usize = 16;
/// Number of request results that the cluster keeps, so that a retried request gets its original
/// result. Once a result is evicted, a retry runs as a new request.
pub const REQUESTS_RETAINED: usize = 50_000;

/// Minimum number of vCPUs of a VM.
pub const VCPUS_MIN: u32 = 1;
/// Maximum number of vCPUs of a VM.
pub const VCPUS_MAX: u32 = 512;
/// Minimum memory of a VM.
pub const MEMORY_MIN: ByteCount = ByteCount::mib(16);
/// Maximum memory of a VM.
pub const MEMORY_MAX: ByteCount = ByteCount::tib(16);
/// Maximum size of a VM disk.
pub const DISK_MAX: ByteCount = ByteCount::tib(64);
/// Maximum number of data disks of a VM. With the root disk, they fill one bus.
pub const DISKS_MAX: usize = DRIVE_SLOT_MAX as usize;
/// Maximum number of volumes (disks not attached to a VM) on a host. At the limit, a user cannot
/// detach a disk or keep the disks of a deleted VM, because both create volumes.
pub const VOLUMES_PER_HOST_MAX: usize = 256;
/// Maximum number of one host's volumes that a project with a quota can have.
pub const VOLUMES_PER_HOST_AND_PROJECT_MAX: usize = VOLUMES_PER_HOST_MAX / 4;
/// Encoded size of the trash that one host lists. Newer entries appear when older ones are gone.
pub const TRASH_LISTING_BYTES_MAX: usize = 64 << 10;
/// Trash entries that a host is told to purge at a time.
pub const TRASH_PURGES_MAX: usize = 256;
/// Longest time for which the trash keeps deleted data.
pub const TRASH_RETENTION_MAX: Millis = Millis(365 * 86_400_000);
/// Maximum number of storage pools in a site, counting those that belong to no site.
pub const POOLS_MAX: usize = 64;
/// Maximum length in bytes of a host's explanation why it cannot use a pool.
pub const POOL_MESSAGE_LEN_MAX: usize = 384;
/// Maximum number of deleted VMs whose shared disks one host is asked to remove at a time.
pub const DISK_REMOVALS_MAX: usize = 22;
/// Maximum number of device pools on a host.
pub const POOLS_PER_HOST_MAX: usize = 256;
/// Maximum number of bridges and libvirt networks that a host may report. The limit keeps the
/// host's inventory small enough for one Raft entry. If a host has more, its agent logs a warning
/// and reports the networks as unknown.
pub const NETWORKS_PER_HOST_MAX: usize = 2_048;
/// Maximum number of CPU models, and of machine types, that a host reports. The oldest are omitted.
pub const PLATFORM_NAMES_MAX: usize = 192;
/// Maximum number of machine type aliases that a host reports. Further aliases are omitted.
pub const MACHINE_ALIASES_MAX: usize = 16;
/// Maximum length of a disk serial number, set by virtio-blk.
pub const DISK_SERIAL_LEN_MAX: usize = 20;
/// Maximum number of managed networks in a site, counting those that belong to no site.
pub const MANAGED_NETWORKS_MAX: usize = 200;
/// Maximum number of a network's projects and port forwards, and of a subnet's excluded ranges and
/// reservations.
pub const NETWORK_LIST_MAX: usize = 256;
/// Hubs of one encrypted overlay.
pub const OVERLAY_HUBS_MAX: usize = 4;
/// Maximum number of NICs on a bridge, VLAN or VXLAN network.
pub const PORTS_PER_NETWORK_MAX: usize = 2_048;
/// Maximum number of hosts with VMs on one such network. Each is told of every new NIC.
pub const HOSTS_PER_NETWORK_MAX: usize = 256;
/// Maximum number of DNS servers of a network.
pub const DNS_SERVERS_MAX: usize = 3;
/// Minimum MTU of a network in bytes, as required by IPv6.
pub const MTU_MIN: u16 = 1_280;
/// Maximum MTU of a network in bytes.
pub const MTU_MAX: u16 = 9_216;
/// Maximum number of bonds, VLANs and bridges in a host's spec.
pub const HOST_INTERFACES_MAX: usize = 16;
/// Maximum number of interfaces that a host reports.
pub const OBSERVED_LINKS_MAX: usize = 48;
/// Maximum number of NICs in a bond.
pub const BOND_PORTS_MAX: usize = 8;
/// Maximum number of addresses of a host's interface.
pub const INTERFACE_ADDRESSES_MAX: usize = 4;
/// Highest VXLAN network identifier.
pub const VNI_MAX: u32 = (1 << 24) - 1;
/// Maximum length in bytes of the reason why a host cannot set up a network.
pub const NETWORK_ERROR_LEN_MAX: usize = 256;
/// Maximum number of NICs of a VM, as in vSphere.
pub const NETWORKS_MAX: usize = 10;
/// Maximum number of CD drives of a VM.
pub const CDROMS_MAX: usize = 4;
/// Highest `pci_slot` of a device. Slots start at 1. Each NIC and each virtio disk takes one.
pub const PCI_SLOT_MAX: u8 = 25;
/// Maximum number of PCI devices that are passed through to one VM.
pub const DEVICES_PER_VM_MAX: u32 = 16;
/// Maximum number of PCI functions in all device pools of a host.
pub const DEVICES_PER_HOST_MAX: usize = 256;
/// Maximum number of functions of one passed-through PCI device.
pub const PCI_FUNCTIONS_MAX: usize = 8;
/// Maximum number of named devices of one VM.
pub const NAMED_DEVICES_PER_VM_MAX: usize = 8;
/// Maximum number of named devices that a host offers.
pub const NAMED_DEVICES_PER_HOST_MAX: usize = 64;
/// Maximum length in bytes of the path of a named device.
pub const DEVICE_PATH_LEN_MAX: usize = 180;
/// Maximum number of USB devices that a host reports.
pub const USB_PER_HOST_MAX: usize = 64;
/// Maximum length in bytes of a USB device's serial number or description.
pub const USB_TEXT_LEN_MAX: usize = 126;
/// Maximum number of NUMA nodes of a VM.
pub const NUMA_NODES_PER_VM_MAX: u8 = 8;
/// Maximum number of NUMA nodes of a host.
pub const NUMA_NODES_PER_HOST_MAX: usize = 64;
/// Maximum number of hardware threads of a host that binds VMs to CPUs or NUMA nodes.
pub const CPUS_PER_HOST_MAX: usize = 2_048;
/// Maximum number of VMs that one preemption stops.
pub const PREEMPTION_VICTIMS_MAX: usize = 32;
/// Four SATA controllers have six ports each. Other buses share the limit for simplicity.
pub const DRIVE_SLOT_MAX: u8 = 23;
/// Lowest throughput limit of a disk, per second.
pub const IO_RATE_MIN: ByteCount = ByteCount(64 << 10);
/// Highest throughput limit of a disk, per second.
pub const IO_RATE_MAX: ByteCount = ByteCount::tib(1);
/// Maximum number of vCPUs that an x86 guest can address without an IOMMU.
pub const VCPUS_WITHOUT_IOMMU_MAX: u32 = 255;
/// Maximum time in seconds for which a VM may delay the next VMs after a host boot.
pub const START_DELAY_S_MAX: u16 = 600;
/// Longest name of a bridge: `IFNAMSIZ` of Linux without its NUL.
pub const INTERFACE_NAME_LEN_MAX: usize = 15;
/// Highest VLAN (IEEE 802.1Q); 0 and 4095 are reserved.
pub const VLAN_MAX: u16 = 4094;
/// Maximum time that a guest may be given to shut down before it is forced off. It must stay below
/// 15 minutes, after which the control plane times the stop operation out.
pub const STOP_GRACE_MAX: Millis = Millis(600_000);
/// Highest priority of a VM.
pub const PRIORITY_MAX: u8 = 100;
/// Maximum total size of a VM's cloud-init data, as in public clouds. Guests can download larger
/// scripts.
pub const CLOUD_INIT_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a secret's value.
pub const SECRET_BYTES_MAX: usize = 64 << 10;
/// Maximum number of secrets in a cluster.
pub const SECRETS_MAX: usize = 2_000;
/// Backup repositories per cluster.
pub const REPOSITORIES_MAX: usize = 20_000;
/// Backup repositories that belong to one site.
pub const REPOSITORIES_PER_SITE_MAX: usize = 64;
/// Running and waiting maintenance tasks per repository.
pub const MAINTENANCE_QUEUE_MAX: usize = 16;
/// Maximum number of data keys: the current one and those that still encrypt values.
pub const DATA_KEYS_MAX: usize = 64;
/// Maximum number of SSH keys per VM.
pub const SSH_KEYS_MAX: usize = 32;
/// Maximum length of an SSH public key line, enough for a 16,384-bit RSA key with a comment.
pub const SSH_KEY_LEN_MAX: usize = 4096;
/// Minimum delay of the `stop-after` policy. That policy stops a VM after its host loses contact
/// with the control plane. The delay must outlast a leader election (2 s) or a member restart (10
/// s).
pub const STOP_AFTER_MIN: Millis = Millis(30_000);

/// Minimum interval between updates of a VM's disk replica, because each update reads all of the
/// VM's disks.
pub const REPLICATE_MIN: Millis = Millis(60_000);
/// Maximum disk replication interval. An older replica is too stale for failover.
pub const REPLICATE_MAX: Millis = Millis(7 * 86_400_000);
/// Maximum number of VMs whose disk replicas one host may store. At the limit, the scheduler
/// assigns no more disk replicas to the host.
pub const REPLICAS_PER_HOST_MAX: usize = 1_000;
/// Replication errors are truncated to this many bytes, so that a host's report fits in a frame.
pub const REPLICA_ERROR_LEN_MAX: usize = 512;
/// Maximum number of files in a VM's disk replica: the root disk, the data disks, the UEFI NVRAM
/// and the TPM state.
pub const REPLICA_FILES_MAX: usize = DISKS_MAX + 3;

/// Size in bytes of the chunks that image files are split into; a file's last chunk may be shorter.
/// Small enough that resending an interrupted chunk takes under 10 s at 1 Mbit/s, and large enough
/// that the manifest of a 1 TiB image stays under 40 MiB.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of chunks per image file, which limits a file to 1 TiB.
pub const CHUNKS_MAX: usize = 1 << 20;
/// Maximum number of files in an image: a root disk, a kernel, an initrd and the data disks.
pub const IMAGE_FILES_MAX: usize = 3 + DISKS_MAX;

/// Maximum size of an API request body. Larger requests get status 413.
pub const API_BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum size in bytes of an uploaded blob, enough for an incompressible image chunk or an image
/// manifest.
pub const BLOB_BYTES_MAX: usize = 64 << 20;
/// Default page size of list responses.
pub const PAGE_LIMIT_DEFAULT: u32 = 100;
/// Maximum page size of list responses.
pub const PAGE_LIMIT_MAX: u32 = 1_000;
/// Maximum length of the action or detail in an audit record. Longer text is truncated.
pub const AUDIT_TEXT_BYTES_MAX: usize = 256;
/// Maximum amount of serial console output per request. Older output is omitted.
pub const CONSOLE_TAIL_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a VM's UEFI NVRAM, equal to the flash size of an ARM machine.
pub const NVRAM_BYTES_MAX: usize = 64 << 20;
/// Maximum number of concurrent serial and VNC sessions on a host.
pub const CONSOLES_PER_HOST_MAX: usize = 64;
/// Maximum concurrent VM exports per host. Each needs space for a copy of the VM's disks.
pub const EXPORTS_PER_HOST_MAX: usize = 2;
/// Space in a host's desired state for its view of the site and the failover plans of its VMs.
pub const DESIRED_SITE_BYTES_MAX: u64 = 512 << 10;
/// Maximum number of sites.
pub const SITES_MAX: usize = 5_000;
/// Maximum number of blueprints, and of Git sources.
pub const BLUEPRINTS_MAX: usize = 200;
/// Maximum number of import sources, and of import batches.
pub const IMPORTS_MAX: usize = 200;
/// Maximum number of VMs in an import batch. One command creates them all.
pub const BATCH_VMS_MAX: usize = 50;
/// Maximum number of templates in a blueprint.
pub const TEMPLATES_MAX: usize = 64;
/// Maximum length of a template's file name, in bytes.
pub const TEMPLATE_NAME_LEN_MAX: usize = 128;
/// Maximum size of a blueprint's templates as JSON. They must fit into one Raft entry.
pub const TEMPLATES_BYTES_MAX: usize = 128 << 10;
/// Maximum total size of the names and values of the variables of a blueprint or site.
pub const VARIABLES_BYTES_MAX: usize = 4 << 10;
/// Maximum number of resources that a blueprint makes for one site.
pub const BLUEPRINT_RESOURCES_MAX: usize = 128;
/// Maximum number of images that one revision of a blueprint uses in all its sites.
pub const BLUEPRINT_IMAGES_MAX: usize = 1_000;
/// Maximum number of managed networks, of storage pools, and of credentials, in all sites together.
pub const SITE_OBJECTS_MAX: usize = 20_000;
/// Maximum number of credentials of one site.
pub const CREDENTIALS_PER_SITE_MAX: usize = 16;
/// Maximum number of voters on a host's lease, including the host itself.
pub const SITE_VOTERS_MAX: usize = 5;
/// Shortest lease. A quarter of it must hold a round trip to the witness.
pub const LEASE_MIN: Millis = Millis(3_000);
/// Longest lease.
pub const LEASE_MAX: Millis = Millis(600_000);
/// Longest time that a site may wait for a host after booting.
pub const STARTUP_GRACE_MAX: Millis = Millis(3_600_000);
/// Maximum number of VMs in a lease record, so that a proposal fits into a Raft entry. The control
/// plane fails over a host's further VMs.
pub const LEASE_RECORD_VMS_MAX: usize = 768;
/// Maximum number of a host's offline events in one report.
pub const SITE_EVENTS_PER_REPORT_MAX: usize = 32;
/// Maximum number of hosts in its site that a host asks for an image.
pub const SITE_PEERS_MAX: usize = 16;
/// Maximum number of concurrent serial and VNC sessions that one control-plane member proxies.
pub const CONSOLES_PER_MEMBER_MAX: usize = 256;
/// Maximum number of whole disk files that one member receives or downloads at once.
pub const IMPORTS_PER_MEMBER_MAX: usize = 16;
/// Maximum size of a screenshot, raw or as PNG. Fits 3840 x 2160 pixels of 3 bytes.
pub const SCREENSHOT_BYTES_MAX: usize = 32 << 20;
/// Maximum length of the hostname and the OS name that a guest reports. Longer names are truncated.
/// Equals the maximum length of a DNS name.
pub const GUEST_TEXT_LEN_MAX: usize = 253;
/// Maximum number of IP addresses reported per guest. Further addresses are dropped.
pub const GUEST_ADDRESSES_MAX: usize = 32;
/// Maximum number of IP addresses per VM in the cluster state. Further addresses are dropped.
pub const VM_ADDRESSES_MAX: usize = 8;
/// Maximum size in bytes of one part of a file that is copied to or from a guest.
pub const GUEST_CHUNK_BYTES_MAX: usize = 256 << 10;
/// Maximum size in bytes of a guest command's standard input: 64 KiB, rounded up to whole groups of
/// base64 so that a limit on the encoded text is exact.
pub const GUEST_STDIN_BYTES_MAX: usize = (64_usize << 10).next_multiple_of(3);
/// Maximum total size in bytes of a guest command's arguments, which share an RPC with its input.
pub const GUEST_ARGS_BYTES_MAX: usize = 12 << 10;
/// A guest command's standard output and standard error are each truncated to this many bytes.
pub const GUEST_OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_LEN_MAX: usize = 128;

/// Capacity of a session's send queue per traffic class. When it is full the sender waits, except
/// for telemetry, which drops its oldest batch.
pub const CLASS_QUEUE_MESSAGES: usize = 256;

/// Maximum number of rules in a bandwidth cap schedule. For example, the rule `fri 9kbit` caps the
/// bandwidth at 9 kbit/s on Fridays.
pub const CAP_RULES_MAX: usize = 64;
/// Maximum number of concurrent migrations during a drain.
pub const DRAIN_PARALLEL_MAX: u32 = 16;

/// Maximum duration of a drill's fault, and of its recovery.
pub const DRILL_DURATION_MAX: Millis = Millis(30 * 60_000);
/// Maximum packet delay of a drill.
pub const DRILL_DELAY_MAX: Millis = Millis(5_000);
/// Maximum number of hosts that one drill affects.
pub const DRILL_HOSTS_MAX: usize = 256;
/// Number of drills whose records are kept.
pub const DRILLS_RETAINED: usize = 100;

/// Lowest configurable bandwidth cap. A lower cap would not even let a host renew its lease to run
/// HA VMs.
pub const CAP_MIN: Bitrate = Bitrate::kbit(8);

/// Maximum number of reservations in a cluster.
pub const RESERVATIONS_MAX: usize = 1_000;
/// Time after which an unused reservation expires, unless its request says otherwise.
pub const RESERVATION_TTL_DEFAULT: Millis = Millis(2 * 60_000);
/// Maximum lifetime of a reservation.
pub const RESERVATION_TTL_MAX: Millis = Millis(60 * 60_000);
/// Maximum encoded size of the VMs, of the hosts and of the alerts in one page of a peer's summary.
pub const SUMMARY_LIST_BYTES_MAX: usize = 1 << 20;
/// Maximum number of pages in a peer's summary.
pub const SUMMARY_PAGES_MAX: usize = 64;

/// Maximum number of migrations between one cluster and all its peers, including those whose end
/// a peer has not confirmed.
pub const CLUSTER_MOVES_MAX: usize = 256;
/// Maximum number of network mappings, and of pool mappings, between two clusters.
pub const MAPPINGS_MAX: usize = 64;

/// Maximum number of recovery plans in a cluster, as owner or standby.
pub const RECOVERY_PLANS_MAX: usize = 100;
/// Maximum number of VMs in a recovery plan.
pub const RECOVERY_PLAN_VMS_MAX: usize = 32;
/// Maximum number of ownership claims in a report, including those of VMs that have left the plan.
pub const RECOVERY_CLAIMS_MAX: usize = 8 * RECOVERY_PLAN_VMS_MAX;
/// Maximum encoded size of the VM specs in a recovery plan, which must fit in one command.
pub const RECOVERY_PLAN_BYTES_MAX: ByteCount = ByteCount(160 << 10);

/// Maximum number of VMs that one what-if simulation adds.
pub const WHAT_IF_VMS_MAX: u32 = 1_000;
