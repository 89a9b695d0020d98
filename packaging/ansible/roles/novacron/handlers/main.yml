- name: Restart the agent
  ansible.builtin.command: systemctl try-restart novacron-agent
  changed_when: true
