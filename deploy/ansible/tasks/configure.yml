# Writes /etc/neumann, which the service can only read. Files that the node would refuse are not installed.
- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/neumann
    state: directory
    owner: root
    group: neumann
    mode: "0750"

- name: Install the secrets
  neumann_secrets:
    config: "{{ lookup('ansible.builtin.template', 'config.toml.j2') }}"
    secrets: "{{ neumann_secret_files }}"
  when: neumann_secret_files | length > 0

- name: Install the configuration
  ansible.builtin.template:
    src: config.toml.j2
    dest: /etc/neumann/config.toml
    owner: root
    group: neumann
    mode: "0640"
    validate: /opt/neumann/bin/neumann-admin config-check %s
  diff: "{{ ansible_diff_mode and not neumann_checked.has_archive_command }}" # The command may hold a password.
