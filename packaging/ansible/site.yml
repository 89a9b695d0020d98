- name: Install NovaCron
  hosts: novacron_members:novacron_hosts
  become: true
  roles:
    - novacron
