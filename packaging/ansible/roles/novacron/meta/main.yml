galaxy_info:
  author: The NovaCron authors
  description: Installs NovaCron members and hosts, and forms a cluster of them
  license: MIT OR Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm]
