# deploy/rpm/build.sh provides the files, their lists and the scripts that the Debian packages share.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%define restart() if [ -d /run/systemd/system ]; then systemctl daemon-reload; [ "$1" = 1 ] || systemctl %{*} || true; fi

Name: holdfast
Version: %{number}
Release: %{commit}
Summary: Load balancer whose connections survive failures
License: Apache-2.0
Packager: Holdfast maintainers
Group: Applications/Internet

%description
The command line, the manual, the Helm chart, alert rules and dashboards.

%package director
Summary: Packet forwarder of the Holdfast load balancer
Requires: holdfast = %{version}-%{release}, iproute, procps-ng
Recommends: ca-certificates, ethtool
Suggests: bird

%description director
The daemon that forwards packets. "holdfast setup" configures and starts it.

%package proxy
Summary: HTTP proxy of the Holdfast load balancer
Requires: ca-certificates, procps-ng
Requires(post): systemd

%description proxy
The proxy that serves HTTP, HTTPS and TLS listeners behind the directors.

%package backend
Summary: Backend agent of the Holdfast load balancer

%description backend
The agent that shows servers the client's address, and prepares their machine
for direct server return.

%package kubernetes
Summary: Kubernetes controller of the Holdfast load balancer

%description kubernetes
The controller for Services of type LoadBalancer, and its unit for a director.

%install
mkdir -p %{buildroot}
cp -a holdfast*/* %{buildroot}

%files -f holdfast.files
%pre -f %{_builddir}/upgrade.pre

%files director -f holdfast-director.files
%preun director -f %{_builddir}/director.preun
%pre director -f %{_builddir}/upgrade.pre
[ ! -x /usr/share/holdfast/check-downgrade.sh ] || /usr/share/holdfast/check-downgrade.sh %{version} || exit 1
%triggerprein director -- holdfast-director < 0.6.0
/usr/share/holdfast/check-downgrade.sh 0.5.0
%post director
%restart try-restart holdfastd.service holdfast-tie-breaker.service

%files proxy -f holdfast-proxy.files
%preun proxy -f %{_builddir}/proxy.preun
%post proxy
systemd-sysusers holdfast-proxy.conf
%restart try-reload-or-restart holdfast-proxy.service

%files backend -f holdfast-backend.files
%preun backend -f %{_builddir}/backend.preun
%post backend
%restart try-restart holdfast-backend.service

%files kubernetes -f holdfast-kubernetes.files
%preun kubernetes -f %{_builddir}/kubernetes.preun
%post kubernetes
%restart try-restart 'holdfast-kubernetes@*.service'

%changelog
* %{day} Holdfast maintainers - %{number}-%{commit}
- See the upstream changelog.
