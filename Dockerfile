# docker build --tag consort --build-arg SOURCE_COMMIT=$(git rev-parse HEAD) .

FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
ARG SOURCE_COMMIT
# `pgo` adds link-time and profile-guided optimisation. `release` builds in about a third of the time.
ARG BUILD=pgo
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/source/target,sharing=locked \
    if [ "$BUILD" = pgo ]; then rustup component add llvm-tools && cargo run --release --locked --package xtask -- pgo; \
    else cargo build --release --locked; fi \
    && cp "target/$BUILD/consort" /consort \
    && deploy/licences /licences

FROM debian:bookworm-slim
RUN groupadd --gid 10001 consort \
    && useradd --uid 10001 --gid 10001 --no-log-init --home-dir /var/lib/consort consort \
    && install -d -m 700 -o consort -g consort /var/lib/consort \
    && install -d -m 755 -o consort -g consort /etc/consort
# Backups to S3 need the public root certificates.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /consort /usr/local/bin/consort
COPY --from=build /licences /usr/share/doc/consort
# A binary that cannot run on this base fails the build.
RUN consort --version

# These settings give one node that opens only its client port, and does not start without a password.
# The data is in a subfolder, because the root of a volume may belong to another user.
ENV CONSORT_DATA=/var/lib/consort/data \
    CONSORT_NODES=n1=127.0.0.1:6379/127.0.0.1:7379 \
    CONSORT_LISTEN_CLIENT=:6379 \
    CONSORT_PASSWORD_FILE=/etc/consort/password \
    CONSORT_ADDR=localhost:6379
USER 10001:10001
VOLUME /var/lib/consort
# `redis-server` loads and saves its dump here.
WORKDIR /var/lib/consort
EXPOSE 6379 7379 8379
ENTRYPOINT ["consort"]
CMD ["server"]
