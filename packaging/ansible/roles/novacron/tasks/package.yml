- name: Install {{ novacron_package }}
  vars:
    pattern: "{{ novacron_package_dir }}/{{ novacron_package }}_*_{{ novacron_architecture }}.deb"
    files: "{{ query('ansible.builtin.fileglob', pattern) }}"
    copy: /var/cache/apt/archives/{{ files | first | basename }}
  block:
    - name: Find {{ novacron_package }}
      ansible.builtin.assert:
        that: files | length == 1
        fail_msg: "cannot install {{ novacron_package }}: {{ files | length }} files match {{ pattern }}"
        quiet: true

    - name: Copy {{ novacron_package }}
      ansible.builtin.copy:
        src: "{{ files | first }}"
        dest: "{{ copy }}"
        mode: "0644"

    - name: Install the copy of {{ novacron_package }}
      ansible.builtin.apt:
        deb: "{{ copy }}"
