import { redirect } from "next/navigation";
import { connection } from "next/server";
import { Pool } from "pg";
import { Suspense } from "react";
import "./notes.css";

const pool = new Pool({ connectionString: process.env.DATABASE_URL });

async function add(form) {
  "use server";
  await pool.query("insert into notes values ($1)", [form.get("text")]);
  redirect("/notes");
}

export default function Page() {
  return <Suspense><Notes /></Suspense>;
}

async function Notes() {
  await connection();
  await pool.query("create table if not exists notes (text text)");
  const { rows } = await pool.query("select text from notes");
  return (
    <form action={add}>
      {process.env.NEXT_PUBLIC_GREETING} {JSON.stringify(rows)}
      <input name="text" />
    </form>
  );
}
