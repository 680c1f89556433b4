/** Serves the step of payments.ts until it is killed: node payments-service.js NODE DATABASE PROVIDER */

import Database from "better-sqlite3";
import mysql from "mysql2/promise";
import pg from "pg";
import { Client, ExternalStep, Participants } from "verdict-client";
import { payments } from "./payments.js";

const [node = "", url = "", provider = ""] = process.argv.slice(2);
const connect = () => (url.startsWith("mysql:") ? mysql.createPool(url) : new pg.Pool({ connectionString: url }));
const step = await ExternalStep.open(url.includes("://") ? connect() : new Database(url), payments(provider, 60_000));
await new Participants(new Client({ nodes: [node] }), { payments: step }).attach();
process.stdin.resume().on("end", () => process.exit());
