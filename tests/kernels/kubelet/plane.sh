# shellcheck shell=bash
# Runs the control plane of Kubernetes in the namespace `plane`. The first argument is the folder of its programs' cache.

programs=$("$root/tests/kubernetes-programs.sh" "$1") || fail "the programs of Kubernetes are missing"
export PATH=$programs:$PATH:/usr/sbin:/sbin KUBECONFIG=$work/admin.conf
api=192.0.2.30 chart=$root/deploy/helm/holdfast-kubernetes payload=$work/payload.img

admin() { inside plane env -i HOME="$work" PATH="$PATH" KUBECONFIG="$KUBECONFIG" "$@"; }
rolled_out() {
    admin kubectl rollout status --timeout 400s "$@" && return
    admin kubectl get pods,events --all-namespaces
    fail "the rollout of $1 did not finish"
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -keyout api.key -out api.pem \
        -addext "subjectAltName=IP:$api,IP:10.96.0.1" -addext basicConstraints=critical,CA:FALSE
    admin kubectl config set-cluster test --server "https://$api:6443" --certificate-authority api.pem --embed-certs
    admin kubectl config set-credentials test --token "$token"
    admin kubectl config set-context test --cluster test --user test
    admin kubectl config use-context test
    local clean=(env -i PATH="$PATH") client=(--kubeconfig admin.conf --leader-elect=false --secure-port 0)
    serve plane "${clean[@]}" etcd --data-dir etcd --unsafe-no-fsync
    serve plane "${clean[@]}" kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address $api --advertise-address $api \
        --service-cluster-ip-range 10.96.0.0/16 --token-auth-file tokens.csv --authorization-mode RBAC \
        --tls-cert-file api.pem --tls-private-key-file api.key --service-account-issuer https://api.test \
        --service-account-key-file api.pem --service-account-signing-key-file api.key
    eventually 180 admin kubectl get --raw /readyz
    serve plane "${clean[@]}" kube-scheduler "${client[@]}"
    serve plane "${clean[@]}" kube-controller-manager "${client[@]}" --flex-volume-plugin-dir plugins --root-ca-file api.pem \
        --service-account-private-key-file api.key
}
