# A handler would go on to the next member after a failed restart, and so lose the quorum.
- name: Check whether the member started before its settings changed
  ansible.builtin.shell: |
    started=$(systemctl show --value --timestamp=unix --property=ExecMainStartTimestamp novacron-controlplane)
    [ "$(stat --format=%Y /etc/novacron/controlplane.d/ansible.toml)" -le "${started#@}" ] || echo outdated
  when: novacron_is_member
  register: novacron_settings
  changed_when: false

# The other members come first, and are only checked.
- name: Restart the members one at a time
  ansible.builtin.shell: >-
    {{ (item in outdated) | ternary('systemctl restart novacron-controlplane &&', '') }}
    curl --silent --show-error --fail --insecure --noproxy '*' --max-time 5
    --retry 120 --retry-delay 1 --retry-all-errors https://localhost:7411/health/ready
  vars:
    results: "{{ ansible_play_hosts | map('extract', hostvars, 'novacron_settings') | map(attribute='stdout', default='') }}"
    outdated: "{{ ansible_play_hosts | zip(results) | selectattr(1) | map('first') }}"
  loop: "{{ (outdated | length > 0) | ternary(novacron_member_names | reject('in', outdated) + outdated, []) }}"
  loop_control:
    break_when: novacron_restart is failed or novacron_restart is unreachable
  delegate_to: "{{ item }}"
  run_once: true
  register: novacron_restart
  changed_when: item in outdated
