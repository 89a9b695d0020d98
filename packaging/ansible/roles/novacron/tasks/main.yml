- name: Check the inventory
  ansible.builtin.assert:
    that:
      - novacron_package_dir | length > 0
      - novacron_context_file | length > 0
      - novacron_member_names | length > 0
    fail_msg: set novacron_package_dir and novacron_context_file, and put a machine in the group novacron_members
    quiet: true

- name: Install the packages
  ansible.builtin.import_tasks: packages.yml

- name: Configure the daemons
  ansible.builtin.import_tasks: configure.yml

- name: Create or find the cluster
  ansible.builtin.import_tasks: cluster.yml

- name: Add the members
  ansible.builtin.import_tasks: member.yml
  when: novacron_is_member

- name: Add the hosts
  ansible.builtin.import_tasks: host.yml
  when: novacron_is_host

- name: Apply the configuration to running members
  ansible.builtin.import_tasks: restart.yml
