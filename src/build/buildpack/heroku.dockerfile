# Template of a Heroku buildpack build; mod.rs supplies the arguments and the command.
ARG BUILD_IMAGE RUN_IMAGE

FROM $BUILD_IMAGE AS compile
ARG APP_UID APP_GID DEFAULT_STACK
ENV HOME=/app STACK=${STACK:-$DEFAULT_STACK}
WORKDIR /app
# As on Heroku, the app is compiled outside /app, which buildpacks use for links of their own.
COPY --chown=$APP_UID:$APP_GID app /tmp/build
ARG SOURCE_VERSION
RUN --mount=source=platform,target=/tmp/platform \
    --mount=type=cache,id=buildpack-$STACK,target=/tmp/cache,uid=$APP_UID,gid=$APP_GID \
    {command}

FROM $RUN_IMAGE
ARG APP_UID APP_GID DEFAULT_STACK
COPY launch.sh /usr/local/bin/nodectl-launch
COPY --from=compile /tmp/build /app
USER $APP_UID:$APP_GID
ENV HOME=/app STACK=${STACK:-$DEFAULT_STACK}
WORKDIR /app
ENTRYPOINT ["/usr/local/bin/nodectl-launch"]
