# Directory with the Debian packages of one release, on the control node. Required.
novacron_package_dir: ""
# The admin's context file on the control node. It is written when missing. Required.
novacron_context_file: ""
# Public keys on the control node whose signatures `novacron upgrade` accepts.
novacron_release_keys: []

novacron_cluster_name: novacron
# Name of this machine in the cluster.
novacron_name: "{{ inventory_hostname_short | lower }}"
# IPv4 address or DNS name at which others reach this member. It cannot change later.
novacron_address: "{{ ansible_host | default(inventory_hostname) }}"
# Options of `novacron token create` that assign a new host its site, labels and projects.
novacron_token_options: ""
# Further settings, in the format of controlplane.toml and agent.toml.
novacron_member_config: ""
novacron_agent_config: ""

# Packages from the distribution that hosts need.
novacron_hypervisor_packages:
  - libvirt-daemon-system
  - swtpm-tools
  - "{{ 'qemu-system-arm' if novacron_architecture == 'arm64' else 'qemu-system-x86' }}"
  - "{{ 'qemu-efi-aarch64' if novacron_architecture == 'arm64' else 'ovmf' }}"
# Whether to refresh APT's package lists before installing anything.
novacron_update_cache: true
