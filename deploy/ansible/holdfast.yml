# Installs, scales, upgrades and replaces directors. See docs/how-to/automation.md.
- name: Install or upgrade the packages, on one machine at a time
  hosts: holdfast
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    packages: /var/cache/holdfast.deb /var/cache/holdfast-director.deb
  environment:
    DEBIAN_FRONTEND: noninteractive
    LC_ALL: C
  tasks:
    - name: Copy the packages
      ansible.builtin.copy:
        src: "{{ query('ansible.builtin.fileglob', holdfast_packages ~ '/' ~ item ~ '_*.deb') | max }}"
        dest: /var/cache/{{ item }}.deb
        mode: "644"
      loop: [holdfast, holdfast-director]

    # The module apt cannot upgrade two files that depend on each other.
    - name: Compare them with the installed packages  # noqa: command-instead-of-module
      ansible.builtin.command: apt-get install --simulate {{ packages }}
      register: pending
      changed_when: false

    - name: Find out whether the director runs
      ansible.builtin.systemd_service:
        name: holdfastd
      register: daemon

    - name: Change the packages
      when: "'\nInst ' in pending.stdout"
      block:
        # This also stops a repeated run after a failed upgrade of another director.
        - name: Wait until the cluster can spare this director
          ansible.builtin.command: holdfast status --check --wait
          changed_when: false
          when: daemon.status.ActiveState == "active"

        - name: Install the packages  # noqa: command-instead-of-module
          ansible.builtin.command: apt-get install --yes {{ packages }}
          changed_when: true

        - name: Wait until the upgraded director serves
          ansible.builtin.command: holdfast status --check --wait
          changed_when: false
          when: daemon.status.ActiveState == "active"

- name: Make the members match the inventory
  hosts: holdfast:holdfast_leaving
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    stays: "{{ 'holdfast_leaving' not in group_names }}"
    # New machines also ask the leaving ones for the cluster, so that they never create a second one.
    peers: |
      {% for host in ansible_play_hosts_all %}
      {{ hostvars[host].holdfast_address | default(hostvars[host].ansible_host) | default(host) -}}
      {{ '=leaving' if host in groups.holdfast_leaving | default([]) else '' }}
      {% endfor %}
  tasks:
    - name: Refuse a run on some of the machines, which would remove the others
      ansible.builtin.assert:
        that: groups.holdfast | difference(ansible_play_hosts_all) | length == 0
        fail_msg: Run this playbook without --limit.
        quiet: true

    - name: Give the list to the leaving directors
      ansible.builtin.copy:
        content: "{{ peers }}"
        dest: /etc/holdfast/peers
        mode: "644"
      when: not stays

    - name: Write the secret
      ansible.builtin.copy:
        content: "{{ holdfast_secret }}"
        dest: /etc/holdfast/secret
        mode: "600"
      no_log: true
      when: stays

    - name: Set up the directors
      ansible.builtin.command: >-
        holdfast setup --yes --output json --peers {{ peers.split() | join(',') }}
        --secret-file /etc/holdfast/secret {{ holdfast_options }}
      register: setup
      changed_when: setup.rc == 0 and (setup.stdout | from_json).changed
      when: stays

    - name: Wait until the members match the list
      ansible.builtin.command: holdfast status --check --wait --timeout 30m
      changed_when: false
      when: stays

    - name: Stop the directors that have left
      ansible.builtin.systemd_service:
        name: holdfastd
        state: stopped
        enabled: false
      when: not stays

- name: Configure the services
  hosts: holdfast[0]
  become: true
  gather_facts: false
  tasks:
    - name: Apply the cluster file
      ansible.builtin.command:
        cmd: holdfast apply --output json -
        stdin: "{{ lookup('ansible.builtin.file', holdfast_cluster_file) }}"
      register: applied
      changed_when: applied.rc == 0 and (applied.stdout | from_json).changed
      when: holdfast_cluster_file is defined
