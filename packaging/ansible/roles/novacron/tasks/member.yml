- name: Join as a member
  when: not novacron_member_joined and inventory_hostname != novacron_issuer
  block:
    # A listed member without an identity has lost its data, and replaces its former self.
    - name: Create a member token
      ansible.builtin.command:
        cmd: "{{ novacron_cli }} member add --ttl 10m {{ is_listed | ternary('--replace ' ~ novacron_name | quote, '') }}"
        stdin: "{{ novacron_context }}"
      vars:
        is_listed: "{{ novacron_name in (novacron_listed.stdout | from_json) | map(attribute='name') }}"
      delegate_to: "{{ novacron_issuer }}"
      register: novacron_token
      changed_when: true

    - name: Redeem the member token
      ansible.builtin.shell:
        cmd: NOVACRON_TOKEN=$(cat) runuser -u novacron -- novacron-controlplane join
        stdin: "{{ (novacron_token.stdout | from_json).text }}"
        creates: "{{ novacron_member_dir }}/identity.pem"

- name: Start the member
  ansible.builtin.systemd_service:
    name: novacron-controlplane
    state: started
    enabled: true

- name: Wait until the member votes
  ansible.builtin.command:
    cmd: "{{ novacron_cli }} member list"
    stdin: "{{ novacron_context }}"
  register: novacron_voters
  until: >-
    novacron_voters is succeeded and
    (novacron_voters.stdout | from_json) | selectattr('name', '==', novacron_name) | map(attribute='role') == ['voter']
  retries: 60
  delay: 2
  changed_when: false
  check_mode: false
