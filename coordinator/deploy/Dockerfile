# Build from the root of the repository:
#
#   docker build --file coordinator/deploy/Dockerfile --tag synod:0.1.0 .

FROM rust:1.100-trixie AS build
RUN apt-get update && apt-get install --yes --no-install-recommends python3
WORKDIR /source
COPY . .
RUN .ci/notices /notices && cp LICENSE /notices
RUN cargo install --locked --path coordinator/cli --features vendored --root /usr/local

FROM debian:trixie-slim
LABEL org.opencontainers.image.source=https://synod.example
# `synod database` verifies database servers against the system's CAs.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/local/bin/synod /usr/local/bin/
COPY --from=build /notices /usr/share/doc/synod
# A new Docker volume inherits the owner of its mount point.
RUN install --directory --owner 10001 --group 10001 --mode 700 /var/lib/synod
# For the agent's socket, which an application in the same group may use.
RUN install --directory --owner 10001 --group 10001 --mode 750 /run/synod
# Numeric, so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
EXPOSE 7401 7501
ENTRYPOINT ["synod"]
CMD ["start"]
