/** Calls between services, with Quarkus REST and its client. No API. */
package dev.verdict.quarkus.internal.rest;
