- name: Install the release keys
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /etc/novacron/release-keys/
    mode: "0644"
    directory_mode: "0755"
  loop: "{{ novacron_release_keys }}"

- name: Create the drop-in directories
  ansible.builtin.file:
    path: /etc/novacron/{{ item }}.d
    state: directory
    mode: "0755"
  loop: "{{ novacron_is_member | ternary(['controlplane'], []) + novacron_is_host | ternary(['agent'], []) }}"

- name: Configure the member
  ansible.builtin.copy:
    dest: /etc/novacron/controlplane.d/ansible.toml
    content: |
      # Managed by Ansible.
      name = "{{ novacron_name }}"
      advertise = "{{ novacron_address }}:7410"
      api_advertise = "{{ novacron_address }}:7411"
      {{ novacron_member_config }}
    mode: "0644"
    validate: env NOVACRON_DATA_DIR={{ novacron_member_dir }} novacron-controlplane config check --config %s
  when: novacron_is_member

- name: Configure the agent
  ansible.builtin.copy:
    dest: /etc/novacron/agent.d/ansible.toml
    content: |
      # Managed by Ansible.
      name = "{{ novacron_name }}"
      {{ novacron_agent_config }}
    mode: "0644"
    validate: env NOVACRON_DATA_DIR=/var/lib/novacron/agent novacron-agent config check --config %s
  when: novacron_is_host
  notify: Restart the agent

- name: Apply the configuration to running agents
  ansible.builtin.meta: flush_handlers
