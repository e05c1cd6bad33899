"""A real Kubernetes control plane: etcd, the API server, the scheduler and the controllers that the chart needs."""

import json
import ssl
import urllib.request
from typing import Any

from sandbox import WORK, http_status, run, spawn, until

SERVER = "https://127.0.0.1:16443"
NAMESPACE = "shop"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
CONTROLLERS = "statefulset,deployment,replicaset,disruption,endpointslice,serviceaccount,persistentvolume-binder,pvc-protection"
# Like a kubelet's probes, these requests check no certificate.
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE


def api(path: str, method: str = "GET", body: object = None) -> Any:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer test", "Content-Type": kind}
    request = urllib.request.Request(SERVER + path, json.dumps(body).encode() if body else None, headers, method=method)
    with urllib.request.urlopen(request, context=UNVERIFIED, timeout=60) as response:
        return json.load(response)


def start() -> None:
    config = WORK / ".kube/config"
    config.parent.mkdir()
    config.touch(0o600)
    config.write_text(f"""
clusters: [{{name: test, cluster: {{server: "{SERVER}", insecure-skip-tls-verify: true}}}}]
users: [{{name: test, user: {{token: test}}}}]
contexts: [{{name: test, context: {{cluster: test, user: test, namespace: {NAMESPACE}}}}}]
current-context: test
""")
    (WORK / "tokens").write_text("test,test,test,system:masters\n")
    run("openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out", "accounts.key")
    etcd = "http://127.0.0.1:12379"
    spawn("etcd", "etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", "--unsafe-no-fsync")
    spawn(
        "kube-apiserver",
        "kube-apiserver",
        f"--etcd-servers={etcd}",
        "--bind-address=127.0.0.1",
        "--secure-port=16443",
        "--advertise-address=192.0.2.254",
        "--cert-dir=.",
        "--token-auth-file=tokens",
        "--service-account-issuer=test",
        "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key",
        "--disable-admission-plugins=TaintNodesByCondition",
        "--feature-gates=PodTopologyLabelsAdmission=true",
    )
    until("the API server", lambda: http_status(f"{SERVER}/readyz", UNVERIFIED, "test") == 200)
    flags = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
    spawn("kube-scheduler", "kube-scheduler", *flags)
    controllers = [f"--controllers={CONTROLLERS}", f"--flex-volume-plugin-dir={WORK}/plugins"]
    spawn("kube-controller-manager", "kube-controller-manager", *flags, *controllers)
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    api("/api/v1/namespaces", "POST", {"metadata": {"name": NAMESPACE, "labels": labels}})
    # Most machines are in one zone, so pods do not spread by chance.
    for number, zone in enumerate("aaaaaabc"):
        add_machine(f"machine-{number}", zone)
    add_kind("monitoring.coreos.com", "ServiceMonitor")
    add_kind("monitoring.coreos.com", "PrometheusRule")


def add_machine(name: str, zone: str) -> None:
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}}
    api("/api/v1/nodes", "POST", {"metadata": metadata, "status": {"capacity": {"cpu": 8, "memory": "32Gi", "pods": 9}}})
    disk = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
    api("/api/v1/persistentvolumes", "POST", {"metadata": {"name": name}, "spec": disk})


def add_kind(group: str, kind: str) -> None:
    """Declares an operator's resource, without its schema."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    plural, version = f"{kind.lower()}s", {"name": "v1", "served": True, "storage": True, "schema": schema}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
    definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
    api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "POST", definition)
