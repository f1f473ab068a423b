//test:race gate
package ingest
