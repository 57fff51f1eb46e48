//! The declaration of an outside service.

use crate::v1::OutsideSpec;
use nodectl_model::outside::Declaration;

impl From<OutsideSpec> for Declaration {
    fn from(spec: OutsideSpec) -> Self {
        let OutsideSpec {
            addresses,
            tls,
            tls_name,
            tls_ca,
            host_header,
            health_path,
            routes,
            app,
            app_percent,
        } = spec;
        Self { addresses, tls, tls_name, tls_ca, host_header, health_path, routes, app, app_percent }
    }
}

impl From<Declaration> for OutsideSpec {
    fn from(it: Declaration) -> Self {
        let Declaration {
            addresses,
            tls,
            tls_name,
            tls_ca,
            host_header,
            health_path,
            routes,
            app,
            app_percent,
        } = it;
        Self { addresses, tls, tls_name, tls_ca, host_header, health_path, routes, app, app_percent }
    }
}
