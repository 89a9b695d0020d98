- name: Read the architecture
  ansible.builtin.command: dpkg --print-architecture
  register: novacron_dpkg
  changed_when: false
  check_mode: false

- name: List the installed packages
  ansible.builtin.command: dpkg-query --show --showformat '${db:Status-Status} ${Package}\n'
  args:
    expand_argument_vars: false
  register: novacron_dpkg_query
  changed_when: false
  check_mode: false

# Installed packages keep their version, because `novacron upgrade` changes it in a safe order.
- name: Install the missing packages
  vars:
    installed: "{{ novacron_dpkg_query.stdout_lines | select('match', 'installed ') | map('split') | map('last') }}"
    has_updater: "{{ query('ansible.builtin.fileglob', novacron_package_dir ~ '/novacron-updater_*.deb') | length > 0 }}"
    wanted:
      - novacron
      - "{{ novacron_is_member | ternary('novacron-controlplane', []) }}"
      - "{{ novacron_is_host | ternary('novacron-agent', []) }}"
      - "{{ has_updater | ternary('novacron-updater', []) }}"
    missing: "{{ wanted | flatten | reject('in', installed) }}"
    wanted_system:
      - "{{ novacron_is_member | ternary('curl', []) }}"
      - "{{ novacron_is_host | ternary(novacron_hypervisor_packages, []) }}"
    missing_system: "{{ wanted_system | flatten | reject('in', installed) }}"
  block:
    - name: Refresh the package lists
      ansible.builtin.apt:
        update_cache: true
      when: novacron_update_cache | bool and (missing + missing_system) | length > 0

    - name: Install the distribution's packages
      ansible.builtin.apt:
        name: "{{ missing_system }}"
      when: missing_system | length > 0

    - name: Install NovaCron
      ansible.builtin.include_tasks: package.yml
      loop: "{{ missing }}"
      loop_control:
        loop_var: novacron_package
