//! Protected mode, the secrets of the peer and HTTP ports, and TLS.

use std::path::PathBuf;

use super::{Field, put, quoted};
use crate::parse::{secret, yes_or_no};
use crate::tls::{Mode, Port, parse_client_certificates};
use crate::units::Accepts;

const TLS_MODE: &str = "auto, off, allowed, preferred or required";

pub(super) fn quoted_path(path: &Option<PathBuf>) -> String {
    quoted(&path.as_ref().map(|path| path.to_string_lossy()).unwrap_or_default())
}

pub(super) const SECRETS: &[Field] = &[
    Field {
        path: "protected_mode",
        about: "Whether a port without authentication refuses connections from addresses other than loopback. \
             The client port needs a password, the Sentinel port `sentinel.password`, the peer port \
             `token_file` or `peer_secret`, and the HTTP port `admin_password`. Required TLS also suffices for peers, and \
             required client certificates for the first two. Health probes are always answered. With no, \
             anyone who reaches such a port can use it.",
        accepts: Accepts::Other("yes or no"),
        set: |draft, text| put(&mut draft.config.protected_mode, yes_or_no(text)?),
        get: |config| quoted(if config.protected_mode { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "token_file",
        about: "A file that holds the cluster's token, which `consort token` writes. The token takes the place \
             of `peer_secret` and [[nodes]]. Without a `name`, the node is the member whose address this \
             machine has. The secret is reread like `password_file`.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.peer_secret.token_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.peer_secret.token_file),
        secret: false,
    },
    Field {
        path: "peer_secret",
        about: "The shared secret with which nodes authenticate each other. It must be the same on all nodes. \
             Links beyond loopback are then encrypted, also without certificates. \
             If empty, and the peer port does not require TLS, that port trusts every connection that \
             `protected_mode` admits.",
        accepts: Accepts::Other("a string, empty for none"),
        set: |draft, text| put(&mut draft.config.peer_secret.text, secret(text)?),
        get: |config| quoted(config.peer_secret.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "peer_secret_file",
        about: "A file that holds `peer_secret`, read like `password_file`.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.peer_secret.file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.peer_secret.file),
        secret: false,
    },
    Field {
        path: "admin_password",
        about: "The password of the HTTP port at `admin.listen`, sent by Basic authentication with any user \
             name or as a bearer token. The probes under /health/ need none.",
        accepts: Accepts::Other("a string, empty for none"),
        set: |draft, text| put(&mut draft.config.admin_password.text, secret(text)?),
        get: |config| quoted(config.admin_password.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "admin_password_file",
        about: "A file that holds `admin_password`, read like `password_file`.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.admin_password.file, secret(text)?.map(PathBuf::from)),
        get: |config| {
            quoted(&config.admin_password.file().map(|path| path.to_string_lossy()).unwrap_or_default())
        },
        secret: false,
    },
];

pub(super) const TLS: &[Field] = &[
    Field {
        path: "tls.cert_file",
        about: "The node's certificate and any intermediate ones, in PEM. It needs the node's name as a \
             DNS subject alternative name, and the extended key usages serverAuth and clientAuth. With \
             this, `tls.key_file` and `tls.ca_file`, all ports require TLS. The node applies changes of \
             all TLS files within a second.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.cert_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.cert_file),
        secret: false,
    },
    Field {
        path: "tls.key_file",
        about: "The private key of `tls.cert_file`, in PEM and without a passphrase.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.key_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.key_file),
        secret: false,
    },
    Field {
        path: "tls.ca_file",
        about: "The CAs that sign the certificates of nodes and clients, in PEM. Whoever can get a \
             certificate from them can join the cluster, unless there is a `peer_secret`. With \
             `tls.certificate_login`, they can also log in as any user.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.ca_file),
        secret: false,
    },
    Field {
        path: "tls.mode",
        about: "The use of TLS on all ports. allowed and preferred also accept plain connections; the node \
             itself dials without TLS if allowed, and only with TLS if preferred. Nodes in adjacent \
             modes can connect, so a running cluster moves one step at a time. auto is required if \
             there is a certificate.",
        accepts: Accepts::Other(TLS_MODE),
        set: |draft, text| put(&mut draft.config.tls.default_mode, Mode::parse(text)?),
        get: |config| quoted(config.tls.default_mode.map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.client_mode",
        about: "Overrides `tls.mode` for the client port, and for the targets of MIGRATE.",
        accepts: Accepts::Other(TLS_MODE),
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Client as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Client as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.sentinel_mode",
        about: "Overrides `tls.mode` for the Sentinel port.",
        accepts: Accepts::Other(TLS_MODE),
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Sentinel as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Sentinel as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.peer_mode",
        about: "Overrides `tls.mode` for the peer port, and for the links that this node dials. It concerns \
             only certificates: a peer secret encrypts the links that use none.",
        accepts: Accepts::Other(TLS_MODE),
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Peer as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Peer as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.admin_mode",
        about: "Overrides `tls.mode` for the HTTP port at `admin.listen`.",
        accepts: Accepts::Other(TLS_MODE),
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Admin as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Admin as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.client_certificates",
        about: "Whether the client and Sentinel ports ask for a certificate. It replaces no password, \
             unless `tls.certificate_login` is set.",
        accepts: Accepts::Other("off, optional or required"),
        set: |draft, text| put(&mut draft.config.tls.client_certificates, parse_client_certificates(text)?),
        get: |config| quoted(config.tls.client_certificates()),
        secret: false,
    },
    Field {
        path: "tls.certificate_login",
        about: "Whether a client certificate whose common name is an enabled user logs in as that user on the \
             client port, without a password. That includes the user default.",
        accepts: Accepts::Other("yes or no"),
        set: |draft, text| put(&mut draft.config.tls.certificate_login, yes_or_no(text)?),
        get: |config| quoted(if config.tls.certificate_login { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "tls.client_ca_file",
        about: "Further CAs that are trusted for clients' certificates, but never for nodes'.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.client_ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.client_ca_file),
        secret: false,
    },
    Field {
        path: "tls.remote_ca_file",
        about: "The CAs of servers outside the cluster: the sources of imports and the targets of MIGRATE. \
             If empty, the system's CAs and `tls.ca_file` are trusted.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.remote_ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_ca_file),
        secret: false,
    },
    Field {
        path: "tls.remote_cert_file",
        about: "The client certificate for servers outside the cluster. If empty, it is `tls.cert_file`.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.remote_cert_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_cert_file),
        secret: false,
    },
    Field {
        path: "tls.remote_key_file",
        about: "The private key of `tls.remote_cert_file`, in PEM and without a passphrase.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.tls.remote_key_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_key_file),
        secret: false,
    },
];
