all:
  vars:
    # Relative to this file.
    novacron_package_dir: "{{ inventory_dir }}/packages"
    novacron_context_file: "{{ inventory_dir }}/admin.toml"

novacron_members:
  hosts:
    m1: { ansible_host: 192.0.2.11 }
    m2: { ansible_host: 192.0.2.12 }
    m3: { ansible_host: 192.0.2.13 }

novacron_hosts:
  hosts:
    # A machine can be a member and a host.
    m3:
    h1:
      ansible_host: 192.0.2.21
      novacron_token_options: --label rack=r1
