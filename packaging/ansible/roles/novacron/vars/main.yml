novacron_member_names: "{{ groups['novacron_members'] | default([]) }}"
novacron_is_member: "{{ 'novacron_members' in group_names }}"
novacron_is_host: "{{ 'novacron_hosts' in group_names }}"
novacron_architecture: "{{ novacron_dpkg.stdout }}"
novacron_member_dir: /var/lib/novacron/controlplane
# The CLI on a member. It reads the context from standard input, so that no copy stays there.
novacron_cli: novacron --config /dev/stdin --endpoint https://localhost:7411 --output json
novacron_context: "{{ lookup('ansible.builtin.file', novacron_context_file) }}"
