# Image of pgbalancer that replaces those of pgpool-II: doc/container.md. scripts/image builds it without a daemon; with
# Docker, run "make packages" first, then: docker build -f packaging/container/Dockerfile .
ARG BASE=debian:12-slim
FROM $BASE

# psql is used by the readiness probe of Bitnami's Helm chart.
RUN --mount=type=bind,target=/source \
    apt-get update \
    && apt-get install --yes --no-install-recommends /source/target/packages/pgbalancer_*.deb postgresql-client-15 ca-certificates \
    && rm -rf /var/lib/apt/lists/* /usr/share/doc /usr/share/man /usr/share/locale /var/cache/apt /var/log/*

COPY packaging/container/entrypoint.sh packaging/container/healthcheck.sh /opt/bitnami/scripts/pgpool/
# Paths of both image families of pgpool-II. Any user of group 0 may write to the directories of the service.
RUN ln -s entrypoint.sh /opt/bitnami/scripts/pgpool/run.sh \
    && mkdir -p /opt/bitnami/pgpool/conf /opt/bitnami/pgpool/etc /opt/bitnami/pgpool/logs /opt/bitnami/pgpool/tmp \
        /opt/pgpool-II/bin /var/run/pgpool /config \
    && ln -s /opt/bitnami/scripts/pgpool/entrypoint.sh /opt/pgpool-II/bin/entrypoint.sh \
    && ln -s /opt/bitnami/scripts/pgpool/entrypoint.sh /opt/pgpool-II/bin/start.sh \
    && ln -s /usr/sbin /opt/bitnami/pgpool/bin \
    && chmod -R g+w /opt/bitnami/pgpool /var/run/pgpool

USER 1001
EXPOSE 5432 9999 9898
HEALTHCHECK --start-period=30s CMD ["/opt/bitnami/scripts/pgpool/healthcheck.sh"]
ENTRYPOINT ["/opt/bitnami/scripts/pgpool/entrypoint.sh"]
