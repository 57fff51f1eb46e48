//! [`macro@async_impl`], which implements an `async_trait` trait at a fraction of the compile time.
//!
//! `async_trait` gives each method the bound `'life0: 'async_trait`. Under such a bound the compiler does not cache its
//! proofs, so each method proves again that the whole cluster state and Raft are `Send`. This macro moves the body and
//! its boxing into inherent methods, which have no bounds.

#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Path, ReturnType, Type, TypePath, parse_quote};

/// Replaces `#[tonic::async_trait]` on the implementation of a trait for a type of the same crate.
///
/// It speeds up the methods that take `&self` and owned arguments, as RPCs do. `async_trait` expands the others.
#[proc_macro_attribute]
pub fn async_impl(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut block = syn::parse_macro_input!(item as ItemImpl);
    let Some((trait_path, _)) = block.trait_.clone() else {
        return quote!(compile_error!("async_impl needs the implementation of a trait");).into();
    };

    let mut inherent = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && borrows_only_self(method)
        {
            inherent.extend(move_body(method, &trait_path));
        }
    }

    let self_type = &block.self_ty;
    quote! {
        #[tonic::async_trait]
        #block

        #[allow(non_snake_case)]
        impl #self_type { #(#inherent)* }
    }
    .into()
}

fn borrows_only_self(method: &ImplItemFn) -> bool {
    let types = argument_types(method);
    let has_borrowed_argument = quote!(#(#types)*).to_string().contains(['&', '\'']);
    let has_shared_self =
        method.sig.receiver().is_some_and(|it| matches!(it.kind, syn::ReceiverKind::Reference(_, _, None)));

    method.sig.asyncness.is_some()
        && method.sig.generics.params.is_empty()
        && has_shared_self
        && !has_borrowed_argument
}

fn argument_types(method: &ImplItemFn) -> Vec<Type> {
    let types = method.sig.inputs.iter().filter_map(|input| match input {
        FnArg::Typed(argument) => Some((*argument.ty).clone()),
        FnArg::Receiver(_) => None,
    });
    types.collect()
}

/// Makes `method` call two inherent methods, and returns them: its former body, and the one that boxes it.
fn move_body(method: &mut ImplItemFn, trait_path: &Path) -> [ImplItemFn; 2] {
    QualifyTypes(trait_path).visit_impl_item_fn_mut(method);
    let trait_name = &trait_path.segments.last().expect("a path has a segment").ident;
    let name = method.sig.ident.clone();
    let body_name = format_ident!("{}_{}", trait_name, name);
    let boxed_name = format_ident!("{}_boxed", body_name);

    let types = argument_types(method);
    let arguments: Vec<Ident> = (0..types.len()).map(|index| format_ident!("argument_{}", index)).collect();
    let future = match &method.sig.output {
        ReturnType::Default => quote!(dyn ::std::future::Future<Output = ()> + Send),
        ReturnType::Type(_, output) => quote!(dyn ::std::future::Future<Output = #output> + Send),
    };

    let mut body = method.clone();
    body.sig.ident = body_name.clone();
    let boxed = parse_quote! {
        fn #boxed_name(&self, #(#arguments: #types),*) -> ::std::pin::Pin<Box<#future + '_>> {
            Box::pin(self.#body_name(#(#arguments),*))
        }
    };
    *method = parse_quote! {
        fn #name<'this, 'future>(&'this self, #(#arguments: #types),*) -> ::std::pin::Pin<Box<#future + 'future>>
        where
            'this: 'future,
        {
            self.#boxed_name(#(#arguments),*)
        }
    };

    [body, boxed]
}

/// Rewrites the type `Self::Name` as `<Self as Trait>::Name`, which an inherent method needs.
struct QualifyTypes<'a>(&'a Path);

impl VisitMut for QualifyTypes<'_> {
    fn visit_type_path_mut(&mut self, node: &mut TypePath) {
        visit_mut::visit_type_path_mut(self, node);

        let segments = &node.path.segments;
        if segments.len() == 2 && segments[0].ident == "Self" {
            let trait_path = self.0;
            let name = &segments[1];
            *node = parse_quote!(<Self as #trait_path>::#name);
        }
    }
}
