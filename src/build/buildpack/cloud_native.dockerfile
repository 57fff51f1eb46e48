# Template of a Cloud Native Buildpacks build; cloud_native.rs supplies the argument and the command.
ARG BUILD_IMAGE
FROM $BUILD_IMAGE
# Version 0.12 added the export to an OCI layout, which the lifecycle still calls experimental.
ENV CNB_PLATFORM_API=0.12 CNB_EXPERIMENTAL_MODE=silent CNB_PLATFORM_DIR=/tmp/platform
USER $CNB_USER_ID:$CNB_GROUP_ID
WORKDIR /layers
COPY --chown=$CNB_USER_ID:$CNB_GROUP_ID layout /layout
COPY --chown=$CNB_USER_ID:$CNB_GROUP_ID app /workspace
RUN --mount=source=platform,target=/tmp/platform \
    --mount=type=cache,id=lifecycle,target=/tmp/cache,uid=$CNB_USER_ID,gid=$CNB_GROUP_ID \
    --mount=type=cache,id=previous,target=/layout/nodectl.invalid/previous,uid=$CNB_USER_ID,gid=$CNB_GROUP_ID \
    {command}
