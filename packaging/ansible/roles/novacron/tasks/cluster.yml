- name: Look for this machine's identities
  ansible.builtin.find:
    paths: /var/lib/novacron
    patterns: identity.pem
    recurse: true
    depth: 2
  register: novacron_identities

- name: Record whether this machine has joined
  ansible.builtin.set_fact:
    novacron_member_joined: "{{ novacron_member_dir ~ '/identity.pem' in paths }}"
    novacron_host_joined: "{{ '/var/lib/novacron/agent/identity.pem' in paths }}"
  vars:
    paths: "{{ novacron_identities.files | map(attribute='path') }}"

# This includes the members that --limit excludes.
- name: Look for the cluster on all members
  ansible.builtin.stat:
    path: "{{ novacron_member_dir }}/identity.pem"
    get_checksum: false
  delegate_to: "{{ item }}"
  loop: "{{ novacron_member_names }}"
  ignore_unreachable: true
  run_once: true
  register: novacron_survey

- name: Create or find the cluster
  run_once: true
  vars:
    answers: "{{ novacron_survey.results | selectattr('stat', 'defined') }}"
    joined: "{{ answers | selectattr('stat.exists') | map(attribute='item') }}"
  block:
    - name: Refuse to create a second cluster
      ansible.builtin.assert:
        that:
          - answers | length == novacron_member_names | length
          - novacron_context_file is not exists
          - ansible_play_hosts | map('extract', hostvars, 'novacron_host_joined') is not any
        fail_msg: >-
          cannot create a cluster: one may exist already, because a member is unreachable, a host has
          joined, or {{ novacron_context_file }} exists. If all members lost their data, restore a backup
        quiet: true
      when: joined | length == 0

    - name: Choose the member that creates join tokens
      ansible.builtin.set_fact:
        novacron_issuer: "{{ (joined + novacron_member_names) | first }}"

    # The output contains the admin token, which is in the context file too.
    - name: Create the cluster
      ansible.builtin.shell:
        cmd: runuser -u novacron -- novacron-controlplane init --cluster-name {{ novacron_cluster_name | quote }} >/dev/null
        creates: "{{ novacron_member_dir }}/identity.pem"
      delegate_to: "{{ novacron_issuer }}"

    # Starting all members that have joined restores the quorum that tokens need.
    - name: Start the existing members
      ansible.builtin.systemd_service:
        name: novacron-controlplane
        state: started
      delegate_to: "{{ item }}"
      loop: "{{ (joined + [novacron_issuer]) | unique }}"

    - name: Save the admin's context file
      when: novacron_context_file is not exists
      block:
        - name: Read the context file
          ansible.builtin.slurp:
            src: "{{ novacron_member_dir }}/admin.toml"
          delegate_to: "{{ novacron_issuer }}"
          register: novacron_admin
          no_log: true

        - name: Write the context file
          ansible.builtin.copy:
            content: "{{ novacron_admin.content | b64decode }}"
            dest: "{{ novacron_context_file }}"
            mode: "0600"
          delegate_to: localhost
          become: false
          diff: false

    - name: Wait for the cluster
      ansible.builtin.command:
        cmd: "{{ novacron_cli }} member list"
        stdin: "{{ novacron_context }}"
      delegate_to: "{{ novacron_issuer }}"
      register: novacron_listed
      until: novacron_listed is succeeded
      retries: 30
      delay: 2
      changed_when: false
      check_mode: false
