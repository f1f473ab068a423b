//test:tier gate
package simrouter
