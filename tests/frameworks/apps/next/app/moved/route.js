export function GET(request) {
  return Response.redirect(new URL("/notes", request.url));
}
