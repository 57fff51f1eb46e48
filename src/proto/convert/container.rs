//! Wire mapping of a process's container options.

use crate::v1;
use nodectl_model::app::ContainerOptions;

impl From<&ContainerOptions> for v1::ContainerOptions {
    fn from(options: &ContainerOptions) -> Self {
        let ContainerOptions { entrypoint, user, working_dir, shm_bytes, init, image_health } =
            options.clone();
        let entrypoint = entrypoint.map(|items| v1::StringList { items });
        Self { entrypoint, user, working_dir, shm_bytes, init, image_health }
    }
}

impl From<v1::ContainerOptions> for ContainerOptions {
    fn from(wire: v1::ContainerOptions) -> Self {
        let v1::ContainerOptions { entrypoint, user, working_dir, shm_bytes, init, image_health } = wire;
        Self {
            entrypoint: entrypoint.map(|list| list.items),
            user,
            working_dir,
            shm_bytes,
            init,
            image_health,
        }
    }
}
