- name: Join as a host
  when: not novacron_host_joined
  block:
    - name: Check the host
      ansible.builtin.command: novacron-agent check
      changed_when: false

    - name: Create a host token
      ansible.builtin.command:
        cmd: "{{ novacron_cli }} token create --role host --ttl 10m {{ novacron_token_options }}"
        stdin: "{{ novacron_context }}"
      delegate_to: "{{ novacron_issuer }}"
      register: novacron_token
      changed_when: true

    - name: Redeem the host token
      ansible.builtin.shell:
        cmd: novacron-agent join "$(cat)"
        stdin: "{{ (novacron_token.stdout | from_json).text }}"
        creates: /var/lib/novacron/agent/identity.pem

- name: Start the agent
  ansible.builtin.systemd_service:
    name: novacron-agent
    state: started
    enabled: true

- name: Wait until the host is connected
  ansible.builtin.command:
    cmd: "{{ novacron_cli }} host show {{ novacron_name | quote }}"
    stdin: "{{ novacron_context }}"
  delegate_to: "{{ novacron_issuer }}"
  register: novacron_host
  until: novacron_host is succeeded and (novacron_host.stdout | from_json).connectivity == 'connected'
  retries: 60
  delay: 2
  changed_when: false
  check_mode: false
