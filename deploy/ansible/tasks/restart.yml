# Restarts one node if its files are newer than its process, and only while the cluster is SAFE. An archive that makes
# no progress prevents that too; `neumann-admin cluster-status` says why. An overdue off-site copy does not.
- name: Find newer files
  ansible.builtin.shell: |
    find /opt/neumann /etc/systemd/system/neumann.service /etc/neumann/config.toml -maxdepth 0 \
        -newermt "$(systemctl show --property=ActiveEnterTimestamp --value neumann)"
  register: newer
  changed_when: false

- name: The cluster is safe
  ansible.builtin.command: &safe
    argv: [/opt/neumann/bin/neumann-admin, cluster-status, --wait, "120", --for, healthy]
  changed_when: false

- name: Restart it
  ansible.builtin.systemd:
    name: neumann
    state: restarted
  when: newer.stdout | length > 0

- name: The cluster is safe again, as this node says
  ansible.builtin.command: *safe
  changed_when: false
